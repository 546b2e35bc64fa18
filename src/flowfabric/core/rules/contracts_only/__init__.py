"""The rules of commands that the contracts define, but that FlowFabric itself never sends.

Each rule validates its arguments, calls the same helpers as the main rules, and returns its own result type.
No other module depends on this package, so it can be skipped when studying the engine.
"""
