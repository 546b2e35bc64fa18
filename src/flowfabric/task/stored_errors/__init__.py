"""How an exception and the objects that it refers to are stored and rebuilt. ``task.exceptions`` is the API.

Stored data never chooses code to run: it holds no function, names no module to import, and becomes an
instance only of an exception, a data class or a class of the application, whose ``__init__`` is not called.
"""
