"""The errors of encoding and decoding values."""

from typing import Final

WITHHELD: Final = "the details are in the worker's log, because they may quote a value that a codec hides"
"""The text that is stored instead of the message of an ``Undecodable``, if the app's codecs hide values."""


class Undecodable(ValueError):
    """A payload does not match the type that its reader expects."""


class Unencodable(TypeError):
    """A value cannot be stored: it is not JSON-serialisable, part of it would be lost, or it is too large."""
