"""The errors of encoding and decoding values."""


class Undecodable(ValueError):
    """A payload does not match the type that its reader expects."""


class Unencodable(TypeError):
    """A value cannot be stored: it is not JSON-serialisable, part of it would be lost, or it is too large."""
