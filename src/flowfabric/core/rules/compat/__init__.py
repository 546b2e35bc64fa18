"""Translations: operations that the contracts name and that apps, workers and duties never send.

Each checks its own arguments, calls what the main rules call, and words the answer in its own way.
No other module depends on them, so the engine can be understood without reading them.
"""
