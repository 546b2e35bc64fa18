"""The native msgspec encoding of commands and outcomes: msgpack, or JSON with bytes in base64.

It is derived directly from the types, so it is lossless and needs no mapping tables. Variants carry their tag
in the field ``type``. Every operation supports this encoding, whereas the encoding in ``wire.py`` serves
the REST routes that clients in other languages use.
"""

from functools import cache
from typing import Any, Final, Protocol

import msgspec

from flowfabric.errors import InvalidInput

MSGPACK: Final = "application/msgpack"
JSON: Final = "application/json"


class _Decoder(Protocol):
    def decode(self, data: bytes | msgspec.Raw, /) -> Any:
        """Decode bytes into a value of the decoder's type."""


def pack(value: Any, form: str) -> bytes:
    """Encode a command, an outcome or a message that contains them, in the media type ``form``."""
    return _ENCODERS[form](value)


def unpack(data: bytes | msgspec.Raw, kind: Any, form: str) -> Any:
    """Decode a value of type ``kind`` from the media type ``form``.

    Raises:
        InvalidInput: the bytes are not a valid value of that type. The error names the field.
    """
    try:
        return _decoder(kind, form).decode(data)
    except msgspec.ValidationError as error:
        raise refusal_of(error) from error
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise InvalidInput(field="body", rule=f"valid {form} ({error})") from error


def refusal_of(error: msgspec.ValidationError) -> InvalidInput:
    """Convert a msgspec validation error to an ``InvalidInput`` that names the field.

    >>> refusal_of(msgspec.ValidationError("Expected `str` - at `key` in `$.tags`")).details
    {'field': 'tags', 'rule': 'Expected `str`'}
    """
    rule, _, path = str(error).partition(" - at `")
    return InvalidInput(field=path.rpartition("$")[2].strip("`.") or "body", rule=rule, rule_is="problem")


_ENCODERS: Final = {MSGPACK: msgspec.msgpack.encode, JSON: msgspec.json.encode}


@cache
def _decoder(kind: Any, form: str) -> _Decoder:
    return msgspec.msgpack.Decoder(kind) if form == MSGPACK else msgspec.json.Decoder(kind)
