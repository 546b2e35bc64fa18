"""The implementations of the methods of ``Task``."""
