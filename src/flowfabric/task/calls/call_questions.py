"""The arguments of a call that people are asked to approve: their schema and their edits.

After an accepted edit, the question shows the edited arguments, and people are notified only at their next
reminder. Revoking everyone who approved the edit restores the handler's arguments.
"""

import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from flowfabric.codec import Undecodable, Unencodable
from flowfabric.codec.json_form import split_object
from flowfabric.codec.type_schemas import arguments_schema
from flowfabric.contracts.limits import ARGUMENTS_CHARS_MAX, PAYLOAD_SCHEMA_CHARS_MAX
from flowfabric.core.call_secrets import LISTED_SECRETS
from flowfabric.core.password_fields import password_names
from flowfabric.core.payloads.payload_edits import with_marks_of, with_value_labels_of
from flowfabric.core.payloads.payload_marks import ARGUMENTS, without_marks, without_value_labels
from flowfabric.core.questions import is_same_json
from flowfabric.errors import InvalidInput
from flowfabric.handlers import Handler
from flowfabric.handlers.parameters import Parameters
from flowfabric.util.arguments import refusal


class CallQuestion:
    """A call that is to be approved.

    Args:
        data: the arguments as a JSON object, with their marks.
        schema: the JSON Schema of the arguments.
        editable: whether approvers may change the arguments.
        decode: a function that decodes arguments. It is told whether they were accepted before, and raises
            ``Undecodable`` for invalid arguments.
        complete: a function that decodes and encodes arguments, if decoding may add or drop parts of them.

    Attributes:
        data: the arguments that people are asked about, and after the decision those that they approved.
    """

    def __init__(
        self,
        data: bytes,
        schema: Mapping[str, Any],
        decode: Callable[[bytes, bool], Any],
        *,
        editable: bool,
        complete: Callable[[bytes], bytes] | None = None,
    ) -> None:
        self.data, self.editable, self.decode = data, editable, decode
        self._schema, self._complete = schema, complete

    def require_valid(self, name: str) -> None:
        """Raise ``InvalidInput`` if the arguments violate a constraint of the function ``name``."""
        try:
            self.decode(self.data, False)  # noqa: FBT003
        except Undecodable as error:
            raise InvalidInput(
                field="arguments", rule=f"{name} cannot take them: {error}", rule_is="problem"
            ) from None

    def effective(self) -> bytes:
        """Return the arguments as the function would get them: with nested defaults, and no unknown keys."""
        with suppress(Undecodable, Unencodable):
            if self._complete is not None:
                return self._complete(self.data)
        return self.data

    @property
    def shown(self) -> str:
        """The arguments as plain JSON."""
        return without_marks(self.data, ARGUMENTS).decode().strip()

    def answer_schema(self, schema: str) -> str:
        """Return the schema of an approval's answer, with the optional field ``arguments``."""
        root = json.loads(schema or "{}")
        definitions, own = root.pop("$defs", {}), dict(self._schema)
        if "$ref" in root:
            root |= definitions[root.pop("$ref").rpartition("/")[2]]
        nested = own.pop("$defs", {})
        root |= {keyword: own.pop(keyword) for keyword in list(own) if keyword.startswith("x-")}
        secrets = sorted(password_names(json.dumps(self._schema)))
        listed = {LISTED_SECRETS: secrets} if secrets else {}
        for arguments, more, keywords in ((own, nested, {}), ({"type": "object"}, {}, listed)):
            properties = {**root.get("properties", {}), "arguments": arguments}
            text = json.dumps({**root, **keywords, "properties": properties, "$defs": definitions | more})
            if len(text) <= PAYLOAD_SCHEMA_CHARS_MAX and definitions.keys().isdisjoint(more):
                return text
        return ""

    def split(self, answer: bytes) -> tuple[bytes, bytes | None]:
        """Return an answer without its arguments, and the arguments if they are an edit of ``data``."""
        members = split_object(answer)
        given = members.pop("arguments", None)
        if given is None:
            return answer, None
        rest = (
            b"{" + b",".join(json.dumps(name).encode() + b":" + one for name, one in members.items()) + b"}"
        )
        plain = without_marks(given, ARGUMENTS)
        rest = with_value_labels_of(answer, rest)
        return rest, None if plain == b"null" or is_same_json(plain, self.shown) else given

    def edited(self, edit: bytes) -> bytes:
        """Return edited arguments with the classes, time zones and unset fields of their unchanged parts.

        Raises:
            Undecodable: the edit does not tell which part is which.
        """
        try:
            return with_marks_of(self.data, edit)
        except ValueError as error:
            raise Undecodable(str(error).replace("$", "$.arguments", 1)) from None


def question_about(
    function: Callable[..., Any], arguments: Mapping[str, Any], *, editable: bool
) -> tuple[str, CallQuestion]:
    """Return the name of a function or a handler, and the question about one call of it.

    Raises:
        InvalidInput: the arguments do not fit the function's signature, or are too long.
    """
    name = getattr(function, "__name__", "") if callable(function) else ""
    if not name or not hasattr(arguments, "items"):
        raise refusal("function", function, "a function with a name, followed by a dict of its arguments")
    if isinstance(function, Handler):
        name, parameters = function.kind, function.parameters
    else:
        parameters = Parameters(function, name, (), is_async=None)
    try:
        data = parameters.encode_by_name(parameters.bind((), arguments))
    except (Undecodable, Unencodable) as error:
        raise InvalidInput(
            field="arguments", rule=f"{name} cannot take them: {error}", rule_is="problem"
        ) from None
    if (size := len(without_value_labels(data))) > ARGUMENTS_CHARS_MAX:
        raise InvalidInput(field="arguments", value=size, rule=f"at most {ARGUMENTS_CHARS_MAX} bytes")
    schemas = {one: parameters.schema_of(one) for one in parameters.named}
    others = None if parameters.others is None else ""
    text = arguments_schema(schemas, positional=(), required=parameters.required, others=others, aliases={})
    schema = json.loads(text or "{}")
    for one, part in schema.get("properties", {}).items():
        if type(default := parameters.fields.get(one, parameters.named[one]).default) in (
            str,
            int,
            float,
            bool,
        ):
            part["default"] = default

    def decode(payload: bytes, was_accepted: bool) -> dict[str, Any]:  # noqa: FBT001
        values = parameters.decode(payload, ARGUMENTS, has_begun=was_accepted)
        return parameters.with_field_defaults(values, has_begun=was_accepted)

    def complete(payload: bytes) -> bytes:
        # The parameters' validators change the arguments once, when they have been approved.
        values = parameters.decode(payload, ARGUMENTS, is_constrained=False)
        return parameters.encode_by_name(parameters.with_field_defaults(values))

    return name, CallQuestion(data, schema, decode, editable=editable, complete=complete)
