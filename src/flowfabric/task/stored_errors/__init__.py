"""Storing and rebuilding an exception and the objects that it refers to. The API is ``exceptions``.

Stored data cannot be used to run arbitrary code. It contains no functions, and no module is imported merely
because the data names it. The data is only turned into instances of exceptions, data classes and application
classes, without calling ``__init__``.
"""
