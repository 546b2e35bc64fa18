"""Storing and rebuilding an exception and the objects that it refers to. The API is ``task.exceptions``.

Stored data never selects code to run. It contains no functions and causes no import by name. It is only
turned into instances of exceptions, data classes and application classes, without calling ``__init__``.
"""
