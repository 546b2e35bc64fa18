"""The errors of encoding and decoding values."""

from typing import Final

WITHHELD: Final = "the details are in the worker's log, because they may quote a value that a codec hides"
"""The text that is stored instead of the message of an ``Undecodable``, if the app's codecs hide values."""


class Undecodable(ValueError):
    """A payload does not match the type that its reader expects."""

    _may_quote_value = True


def quoting_nothing(message: str) -> Undecodable:
    """Return an error whose message may be stored even if the app's codecs hide values."""
    error = Undecodable(message)
    error._may_quote_value = False  # noqa: SLF001 - the class is public, and this mark is not
    return error


def may_quote_value(error: BaseException | None) -> bool:
    """Return whether an error is an ``Undecodable`` whose message may quote the payload."""
    return isinstance(error, Undecodable) and error._may_quote_value  # noqa: SLF001 - as above


class Unencodable(TypeError):
    """A value cannot be stored: it is not JSON-serialisable, part of it would be lost, or it is too large."""
