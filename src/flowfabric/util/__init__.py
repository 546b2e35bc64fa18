"""Small helpers that depend on nothing else in the package except ``errors``."""
