"""The stored forms of a Celery message: a run's input, and the note that describes its further attempts.

A replay begins with the first message. Its corrected input is a whole message, or an object with ``args``,
``kwargs`` or both, which needs a JSON body, plain or compressed with gzip. An omitted part is kept. The
arguments in any other body are shown as the sender's ``argsrepr`` and ``kwargsrepr``.
"""

import base64
import json
from typing import Any, Final

import msgspec
from celery.exceptions import ImproperlyConfigured
from kombu import compression, serialization
from kombu.utils import json as kombu_json

from flowfabric.core.payloads.celery_messages import NOTE, REPORT_PREFIX, StoredMessage, hidden_texts
from flowfabric.util.redaction import MASK
lazy from flowfabric.contracts.leases import ClaimedWork

_PICKLE: Final = "application/x-python-serialize"
_TYPE_MARK: Final = "__type__"


class Message(StoredMessage, frozen=True, kw_only=True, omit_defaults=True):
    """A Celery message. Send it with the task's ``delay``, or with ``send_task``."""

    @property
    def is_plain_json(self) -> bool:
        """Whether the body is JSON, and the message has none of the types that Celery's JSON preserves."""
        is_json = self.content_type == "application/json" and not self.is_base64
        return is_json and _TYPE_MARK not in self.body and _TYPE_MARK not in _json_of(self.headers)

    def decoded_headers(self) -> dict[str, Any]:
        """Return the headers, with the dates and other types that Celery's JSON preserves."""
        text = _json_of(self.headers)
        headers: dict[str, Any] = (kombu_json.loads if _TYPE_MARK in text else msgspec.json.decode)(text)
        return headers

    def data(self) -> str | bytes:
        """Return the serialised body."""
        data = base64.b64decode(self.body) if self.is_base64 else self.body
        uncompressed: str | bytes = (
            compression.decompress(data, self.compression) if self.compression else data
        )
        return uncompressed

    def payload(self, accept_content: Any) -> Any:
        """Return the arguments, the keyword arguments and the canvas. Stored data is never unpickled."""
        accepted = serialization.prepare_accept_content(accept_content or ["json"]) - {_PICKLE}
        return serialization.loads(self.data(), self.content_type, self.content_encoding, accept=accepted)

    def hiding_like(self, earlier: Message) -> Message:
        """Return a retry that is shown with the texts of the earlier message's sender, which Celery drops."""
        if not (texts := hidden_texts(earlier)):
            return self
        texts = texts if self.body == earlier.body else dict.fromkeys(texts, MASK)
        return msgspec.structs.replace(self, properties=texts | self.properties)


def _json_of(headers: dict[str, Any]) -> str:
    return msgspec.json.encode(headers).decode()


def message_of(
    body: Any, headers: dict[str, Any], serializer: str, method: str | None, **fields: Any
) -> Message:
    """Serialise a message, and compress its body with ``method`` if that is given.

    Raises:
        ImproperlyConfigured: the serializer is pickle.
        EncodeError: the serializer cannot encode the body.
    """
    content_type, encoding, data = serialization.dumps(body, serializer)
    if content_type == _PICKLE:
        raise ImproperlyConfigured(
            f"The task {headers['task']} uses the serializer pickle, but FlowFabric never unpickles stored "
            "data. Use json, or leave the task on the broker with attach(..., only=...)."
        )
    if method:
        data, method = compression.compress(data, method)
    return Message(
        headers=json.loads(kombu_json.dumps(headers)),
        body=data if isinstance(data, str) else base64.b64encode(data).decode(),
        content_type=content_type,
        content_encoding=encoding,
        is_base64=not isinstance(data, str),
        compression=method or None,
        **fields,
    )


class Progress(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The retry and redelivery state that a run keeps between attempts. A replay begins without it.

    Attributes:
        replay: the number of the run's replays when this was written.
        retry: the number of retries that the run has once it begins the attempt that this describes.
        fields: the fields of that attempt's message that differ from the run's input, except the headers.
        headers: the headers that differ. Those that it lacks are in ``removed``.
        is_redelivered: whether Celery has put the message back, as opposed to retrying it.
        interrupted: the index of the attempt whose task a stopping worker has interrupted.
    """

    replay: int = 0
    retry: int = 0
    fields: dict[str, Any] = {}
    headers: dict[str, Any] = {}
    removed: tuple[str, ...] = ()
    is_redelivered: bool = False
    interrupted: int | None = None

    @classmethod
    def of(cls, claim: ClaimedWork) -> Progress:
        """Read a claimed run's note."""
        text = json.loads(claim.notes).get(NOTE) if claim.notes else None
        noted = None if text is None else msgspec.json.decode(text, type=cls)
        return noted if noted and noted.replay == claim.replay_count else cls(replay=claim.replay_count)

    def note(self) -> bytes:
        """Return the patch for the run's notes. It holds a text, because a patch would merge an object."""
        return msgspec.json.encode({NOTE: msgspec.json.encode(self).decode()})

    def applied(self, first: Message) -> Message:
        """Return the current message."""
        if not (self.fields or self.headers or self.removed):
            return first
        headers = {name: value for name, value in first.headers.items() if name not in self.removed}
        return msgspec.structs.replace(first, headers=headers | self.headers, **self.fields)

    def retried(self, first: Message, message: Message, retry: int) -> Progress:
        """Return the progress for an attempt with another message."""
        old, new = msgspec.structs.asdict(first), msgspec.structs.asdict(message)
        del new["headers"], new["has_new_id"]  # The latter counts only in the first message.
        fields = {name: value for name, value in new.items() if value != old[name]}
        headers = {
            name: value for name, value in message.headers.items() if first.headers.get(name, ...) != value
        }
        if "body" not in fields:
            # A retry forgets the texts with which its sender has hidden the arguments.
            headers = {
                name: value for name, value in headers.items() if name not in ("argsrepr", "kwargsrepr")
            }
        removed = tuple(first.headers.keys() - message.headers.keys())
        return Progress(replay=self.replay, retry=retry, fields=fields, headers=headers, removed=removed)


def report_kind(lane: str) -> str:
    """Return the name of the failure hook for a lane's messages, which that lane's workers run."""
    return REPORT_PREFIX + lane
