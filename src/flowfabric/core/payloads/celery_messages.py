"""A Celery message as a run's input: reading, showing and correcting its arguments without Celery.

Only a JSON body is read, so nothing is ever unpickled. Any other is shown by the texts ``argsrepr`` and
``kwargsrepr``, with which its sender has described the arguments. Values that these texts hide are not shown.
"""

import base64
import json
import re
import uuid
import zlib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple
lazy import pprint

import msgspec
from msgspec.structs import replace

from flowfabric import errors
from flowfabric.core.payloads.payload_marks import ARGUMENTS
lazy from flowfabric.core.records import Execution
lazy from flowfabric.util.redaction import MASK

ID_TAG: Final = "celery_id"
NOTE: Final = "celery"
REPORT_PREFIX: Final = "celery.report:"
"""The start of the name of the failure hook that every task's run has."""
PARTS: Final[dict[str, type]] = {"args": list, "kwargs": dict}
"""The parts of a task's arguments, in the order of a message's body."""
BODY_BYTES_MAX: Final = 4 * 1_024 * 1_024
"""The size of the largest body that is read, after decompression."""
PREVIEW_BODY_BYTES_MAX: Final = 32 * 1_024
"""The same for a row of a list."""
_JSON: Final = "application/json"
_ZLIB: Final = "application/x-gzip"
_REPR_CHARS_MAX: Final = 1_024
"""The length at which Celery cuts its own description of the arguments."""
_REPR_CHARS_MIN: Final = 512
"""The length that a cut description is taken to have at least. Celery cuts a long string at a word."""
_REPR_LEVELS: Final = 3
"""The depth from which Celery writes ``_ELISION`` for a collection."""
_ELISION: Final = re.compile(r"[\[{(]\.\.\.,?[\]})]")
_PUNCTUATION: Final = " ,:'()[]{}"
_REST_OF_CALL: Final = re.compile(r"(?:(?!\.\.\.)[^)])*+")
_DEPTH_MAX: Final = 100
"""The deepest nesting of a body that is read. Formatting a value is recursive."""
_TYPE_NAMES: Final = {"decimal": "Decimal", "uuid": "UUID"}


class StoredMessage(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The stored form of a Celery message."""

    headers: dict[str, Any]
    body: str
    queue: str
    content_type: str = _JSON
    content_encoding: str = "utf-8"
    is_base64: bool = False
    compression: str | None = None
    properties: dict[str, Any] = {}
    exchange: str = ""
    routing_key: str = ""
    has_new_id: bool = False
    """Whether Celery has drawn the task's id while sending, so that it cannot have been revoked before."""


class _Report(msgspec.Struct, frozen=True):
    """The input of a failure hook, which has a copy of the message."""

    input: StoredMessage


class TaskCall(NamedTuple):
    """The task and the arguments of a message, as far as they may be shown.

    Attributes:
        values: the JSON values of ``args`` and ``kwargs``, unless they are hidden or cannot be read.
        texts: the sender's descriptions of the other parts.
        is_readable: whether the body could be read, so that its arguments can be replaced.
        is_report: whether the input is that of the task's failure hook.
        following: the names of the tasks that follow in its chain.
    """

    task: str
    values: dict[str, Any]
    texts: dict[str, str]
    is_readable: bool
    is_report: bool
    following: tuple[str, ...]

    def line(self) -> str:
        """Return the call on one line, as Python writes it."""
        return f"{self.task}({', '.join(self._arguments(None))})"

    def summary(self) -> str:
        """Return the text that stands beside the run's name, which is the task's unless it is a hook."""
        return self.line() if self.is_report else self.line().removeprefix(self.task)

    def lines(self, width: int) -> str:
        """Return the call with an argument on each line, unless it fits into ``width`` characters."""
        if len(line := self.line()) <= width:
            return line
        indented = ("  " + argument.replace("\n", "\n  ") + ",\n" for argument in self._arguments(width))
        return f"{self.task}(\n{''.join(indented)})"

    def _arguments(self, width: int | None) -> Iterator[str]:
        def shown(value: Any, prefix: str = "") -> str:
            value = json.loads(json.dumps(value), object_hook=_typed)
            if width is None:
                return prefix + repr(value)
            text = pprint.pformat(value, width=max(width - len(prefix), 20), compact=True, sort_dicts=False)
            return prefix + text.replace("\n", "\n" + " " * len(prefix))

        yield from map(shown, self.values.get("args", ()))
        text = self.texts.get("args", "")
        if text[:1] + text[-1:] in ("()", "[]"):
            text = text[1:-1].removesuffix(",")
        elif text.startswith(("(", "[")) and text.endswith("..."):  # A cut description may not be closed.
            text = text[1:]
        if text:
            yield text
        for name, value in self.values.get("kwargs", {}).items():
            yield shown(value, f"{name if name.isidentifier() else repr(name)}=")
        if self.texts.get("kwargs", "") not in ("", "{}"):
            yield f"kwargs={self.texts['kwargs']}"


def is_celery_run(execution: Execution) -> bool:
    """Return whether an execution is a Celery task or its failure hook. Neither has a journal."""
    hook = execution.policy and execution.policy.on_failure
    kinds = execution.execution_kind, hook.kind if hook else ""
    return ID_TAG in execution.tags and any(kind.startswith(REPORT_PREFIX) for kind in kinds)


def task_call(data: bytes | None, bytes_max: int = BODY_BYTES_MAX) -> TaskCall | None:
    """Return the call in the input of a Celery task or of its failure hook, or None for any other input."""
    if data is None or (message := _message_in(data)) is None:
        return None
    body = _body_of(message, bytes_max)
    texts = _sender_texts(message, body)
    values = {} if body is None else {part: body[i] for i, part in enumerate(PARTS) if part not in texts}
    chain = (body[2] or {}).get("chain") if body else None
    signatures = reversed(chain) if isinstance(chain, list) else ()
    return TaskCall(
        task=message.headers["task"],
        values=values,
        texts=texts,
        is_readable=body is not None,
        is_report=_is_report(data),
        following=tuple(str(one.get("task")) for one in signatures if isinstance(one, dict)),
    )


def hidden_texts(message: StoredMessage) -> dict[str, str]:
    """Return the texts that a sender has put in the place of arguments, by the names of their options."""
    body = _body_of(message, BODY_BYTES_MAX)
    texts = {f"{part}repr": text for part, text in _sender_texts(message, body).items()}
    return {name: text for name, text in texts.items() if body is not None or name in message.properties}


def without_hidden_arguments(data: bytes) -> bytes:
    """Return an input with a mask for its message's body, if that has arguments which a sender has hidden."""
    if (message := _message_in(data)) is None:
        return data
    body, texts = _body_of(message, BODY_BYTES_MAX), hidden_texts(message)
    # The signatures of a canvas carry their own options.
    if not (texts or "argsrepr" in (message.body if body is None else json.dumps(body[2]))):
        return data
    masked = replace(message, headers=message.headers | texts, body=MASK, is_base64=False, compression=None)
    if not _is_report(data):
        return msgspec.json.encode(masked)
    return msgspec.json.encode(msgspec.json.decode(data, type=dict[str, msgspec.Raw]) | {"input": masked})


def shown_notes(notes: bytes, tags: Mapping[str, str]) -> bytes | None:
    """Return a run's notes, without the one that has a task's next message and so its hidden arguments."""
    if not notes or ID_TAG not in tags:
        return notes
    members = msgspec.json.decode(notes, type=dict[str, msgspec.Raw])
    members.pop(NOTE, None)
    return msgspec.json.encode(members) if members else None


def corrected_message(stored: bytes | None, given: bytes, encoding: str | None) -> bytes:
    """Return the input for a replay or a fork. It is ``given``, unless ``stored`` is a Celery message.

    ``given`` is then an object with ``args``, ``kwargs`` or both, or a whole message. The descriptions of
    changed arguments are renewed, and hidden arguments stay hidden.

    Raises:
        InvalidInput: ``given`` is neither, or no worker could read the resulting message.
    """
    if stored is None or given == stored or _is_report(stored) or (old := _message_in(stored)) is None:
        return given
    document, old_body = None, _body_of(old, BODY_BYTES_MAX)
    if encoding in (None, "json"):
        with suppress(ValueError, RecursionError):
            document = json.loads(given)
    if isinstance(document, dict) and "headers" in document:
        new = _whole_message(given)
    elif isinstance(document, dict) and document and document.keys() <= PARTS.keys():
        new = _with_arguments(old, old_body, document)
    else:
        option = ", given as the input itself" if encoding == ARGUMENTS else ""
        raise _refusal(f'A Celery task takes an object with "args", "kwargs" or both{option}.')

    body, hidden = _body_of(new, BODY_BYTES_MAX), hidden_texts(old)
    if body is None and new.body != old.body and _is_json(new):
        raise _refusal("The message's body must be the JSON text of [args, kwargs, canvas].")
    headers, properties = dict(new.headers), dict(new.properties)
    for index, part in enumerate(PARTS):
        name = f"{part}repr"
        is_same = new.body == old.body or (
            body is not None
            and old_body is not None
            and json.dumps(body[index]) == json.dumps(old_body[index])
        )
        if is_same or headers.get(name) != old.headers.get(name):
            continue
        headers[name] = MASK if body is None else _description(body[index], is_hidden=name in hidden)
        if name in hidden:
            properties[name] = headers[name]
    return msgspec.json.encode(replace(new, headers=headers, properties=properties))


def _whole_message(given: bytes) -> StoredMessage:
    try:
        message = msgspec.json.decode(given, type=StoredMessage)
    except (msgspec.DecodeError, RecursionError) as error:
        raise _refusal(f"It is not a Celery message: {error}.") from None
    if not _has_task(message):
        raise _refusal('The message\'s headers must have "task" and "id".')
    return message


def _with_arguments(message: StoredMessage, body: list[Any] | None, parts: dict[str, Any]) -> StoredMessage:
    if body is None:
        raise _refusal(
            "Only arguments in JSON, plain or compressed with gzip, can be replaced. Send the task again."
        )
    for part, value in parts.items():
        if not isinstance(value, PARTS[part]):
            raise _refusal(f"$.{part}: expected {'an array' if part == 'args' else 'an object'}")
    new = [*(parts.get(part, body[index]) for index, part in enumerate(PARTS)), body[2]]
    if (text := json.dumps(new)) == json.dumps(body):
        return message
    if message.compression:
        return replace(message, body=base64.b64encode(zlib.compress(text.encode())).decode())
    return replace(message, body=text, is_base64=False)


def _refusal(problem: str) -> errors.InvalidInput:
    return errors.InvalidInput(field="input", rule=problem.removesuffix("."), rule_is="problem")


def _description(value: Any, *, is_hidden: bool) -> str:
    """Return the ``argsrepr`` or ``kwargsrepr`` for corrected arguments."""
    if is_hidden:
        value = dict.fromkeys(value, MASK) if isinstance(value, dict) else [MASK] * len(value)
    text = _repr(json.loads(json.dumps(value), object_hook=_typed), is_top=True)
    text = text.encode(errors="backslashreplace").decode()
    return text if len(text) <= _REPR_CHARS_MAX else f"{text[:_REPR_CHARS_MAX]}..."


def _repr(value: Any, *, is_top: bool = False) -> str:
    """Write a value as Celery does, which escapes only the quotes in a string."""
    if isinstance(value, str):
        return "'" + value.replace("'", "\\'") + "'"
    if isinstance(value, dict):
        return "{" + ", ".join([f"{_repr(key)}: {_repr(item)}" for key, item in value.items()]) + "}"
    if isinstance(value, list):
        items = ", ".join([_repr(item) for item in value])
        return f"({items}{',' * (len(value) == 1)})" if is_top else f"[{items}]"
    return repr(value)


# Reading a message


def _is_report(data: bytes) -> bool:
    return data.startswith(b'{"execution_id":')


def _message_in(data: bytes) -> StoredMessage | None:
    message = None
    with suppress(ValueError, RecursionError):
        if data.startswith(b'{"headers":{'):
            message = msgspec.json.decode(data, type=StoredMessage)
        elif _is_report(data) and b'"input":{"headers":{' in data:
            message = msgspec.json.decode(data, type=_Report).input
    return message if message is not None and _has_task(message) else None


def _has_task(message: StoredMessage) -> bool:
    return isinstance(message.headers.get("task"), str) and "id" in message.headers


def _is_json(message: StoredMessage) -> bool:
    return message.content_type == _JSON and message.compression in (None, _ZLIB)


def _body_of(message: StoredMessage, bytes_max: int) -> list[Any] | None:
    """Return the arguments, the keyword arguments and the canvas, or None if they cannot be read."""
    if not _is_json(message) or len(message.body) > bytes_max:
        return None
    with suppress(ValueError, RecursionError, zlib.error):
        data = base64.b64decode(message.body) if message.is_base64 else message.body.encode()
        if message.compression:
            data = zlib.decompressobj().decompress(data, bytes_max)  # A cut body is not valid JSON.
        match json.loads(data):
            case [list(), dict(), dict() | None] as body if _depth(body) <= _DEPTH_MAX:
                return list(body)
    return None


def _depth(value: Any) -> int:
    depth, level = 0, [value]
    while level := [one for one in level if isinstance(one, list | dict)]:
        depth += 1
        level = [item for one in level for item in (one.values() if isinstance(one, dict) else one)]
    return depth


def _sender_texts(message: StoredMessage, body: list[Any] | None) -> dict[str, str]:
    """Return the sender's descriptions of the parts whose values are hidden or cannot be read.

    Celery copies the options ``argsrepr`` and ``kwargsrepr`` into the properties. A signal's receiver changes
    only the header, which then lacks values that Celery's own description would have.
    """
    texts = {}
    for index, part in enumerate(PARTS):
        name = f"{part}repr"
        text = message.properties.get(name, message.headers.get(name))
        if body is None or name in message.properties:
            texts[part] = MASK if text is None else str(text)
        elif 'argsrepr"' in json.dumps(body[index]):
            texts[part] = (
                MASK  # It has a signature with hidden arguments, as the task that polls a chord does.
            )
        elif text is not None and not _shows(str(text), body[index]):
            texts[part] = str(text)
    return texts


def _shows(description: str, value: Any) -> bool:
    """Return whether a description has a value's keys and scalars in order, as far as Celery writes them."""
    text, elisions = _ELISION.subn("", description)
    position, pending = 0, [(value, 0)]
    while pending:
        part, depth = pending.pop()
        part = _typed(part) if isinstance(part, dict) else part
        if isinstance(part, list | dict):
            if depth < _REPR_LEVELS or not elisions:
                items = [one for pair in part.items() for one in pair] if isinstance(part, dict) else part
                pending += [(item, depth + 1) for item in reversed(items)]
            continue
        if isinstance(part, _Typed):
            scalar = "b'" if part.name in ("bytes", "base64") else part.name
        else:
            # The quotes are left out, because a lazy text or an enum's member is written in its own way.
            scalar = _repr(part)[1:-1] if isinstance(part, str) else repr(part)
        if (found := text.find(scalar, position)) < 0:
            before, cut, _ = text[position:].partition("...")
            is_cut = bool(cut) and len(description) >= _REPR_CHARS_MIN
            return is_cut and scalar.lstrip(_PUNCTUATION).startswith(before.strip(_PUNCTUATION))
        position = found + len(scalar)
        if isinstance(part, _Typed) and scalar != "b'" and (rest := _REST_OF_CALL.match(text, position)):
            position = rest.end()
    return True


class _Typed(NamedTuple):
    """A value that Celery's JSON wraps to preserve its type, such as a date."""

    name: str
    value: Any

    def __repr__(self) -> str:
        return f"{self.name}({self.value!r})"


def _typed(members: dict[str, Any]) -> Any:
    if members.keys() != {"__type__", "__value__"} or not str(members["__type__"]).isprintable():
        return members
    name, value = str(members["__type__"]), members["__value__"]
    if name == "uuid":
        with suppress(AttributeError, LookupError, TypeError, ValueError):
            value = str(uuid.UUID(value["hex"]))
    return _Typed(_TYPE_NAMES.get(name, name), value)
