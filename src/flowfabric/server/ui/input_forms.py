"""The form for a run's input, with a field for each of the handler's arguments."""

from typing import Final

from msgspec.structs import replace

from flowfabric.contracts.declarations import HandlerDeclaration
from flowfabric.contracts.runs import RunView
from flowfabric.core.payloads.declared_inputs import declared_signature
from flowfabric.core.payloads.input_bindings import UNBOUND, Input, Signature, current_binding
from flowfabric.core.payloads.payload_edits import with_marks_of
from flowfabric.core.payloads.payload_marks import ARGUMENTS, embedded, split_labels
from flowfabric.server.forms import WHOLE, FormField, InvalidForm
from flowfabric.server.forms.payloads import FIELDS_MAX, Form, label_of, members_of, object_of
from flowfabric.server.forms.schemas import parse_schema
from flowfabric.server.problems import refused
from flowfabric.server.ui.forms import PayloadForm
from flowfabric.server.ui.request import PageRequest

FURTHER: Final = "arguments."
"""The prefix of the fields for the optional arguments that follow a plain input."""


class ArgumentsForm(PayloadForm):
    """The fields for a new input or, with ``run``, for correcting a stored one."""

    def __init__(
        self, request: PageRequest, declaration: HandlerDeclaration | None, run: RunView | None = None
    ) -> None:
        signature = Signature(UNBOUND, "", "") if declaration is None else declared_signature(declaration)
        own = binding = signature.binding
        stored = Input(run.input or b"", run.input_encoding, run.input_name) if run else None
        if run and stored and run.input_binding:
            binding = current_binding(signature, run.input_binding, stored)
        is_listed = stored is not None and (
            stored.encoding == ARGUMENTS or (binding.lists_arguments and stored.payload != b"null")
        )
        is_first = not (is_listed or own.lists_arguments) and binding.positional[:1] == own.positional[:1]
        schema = (
            signature.arguments_schema
            if is_listed or own.lists_arguments
            else signature.input_schema
            if is_first
            else ""
        )
        is_optional = declaration is None or declaration.input_is_optional
        super().__init__(
            request, "input", schema, current=stored.payload if stored else None, is_optional=is_optional
        )
        self._names, self._further = own.names, None
        defaults = {} if declaration is None else declaration.shown_defaults
        if is_listed or own.lists_arguments:
            self.fields = [_with_default(field, defaults.get(field.name)) for field in self.fields]
        elif is_first and own.positional and [field.name for field in self.fields] == [WHOLE]:
            name = own.positional[0]
            self.fields = [_with_default(replace(self.fields[0], label=label_of(name)), defaults.get(name))]
        if is_first and self.fields and signature.arguments_schema and 1 < len(own.names) <= FIELDS_MAX:
            root = parse_schema(signature.arguments_schema)
            self._further = Form(root, root, omitted=own.names[:1], prefix=FURTHER)
            further = (
                _with_default(field, defaults.get(field.name.removeprefix(FURTHER)))
                for field in self._further.fields()
            )
            self.fields = [*self.fields, *further]

    def read(self) -> tuple[bytes, str]:
        """Return the input and its encoding. If a further argument was set, it lists arguments by name."""
        payload, encoding = super().read()
        try:
            further = {} if self._further is None else members_of(self._further.read(self.values or {}))
        except InvalidForm as error:
            error.report()
        if not further:
            return payload, encoding
        if encoding != "json":
            raise refused(400, "Bytes cannot be sent with further arguments. Enter them as Base64 in JSON.")
        is_omitted = payload == b"null" and self._is_optional
        first = b"{}" if is_omitted else embedded({}, self._names[0], payload, encoding)
        members = members_of(split_labels(first)[0].decode()) | further
        return with_marks_of(first, object_of(members).encode()), ARGUMENTS


def _with_default(field: FormField, default: str | None) -> FormField:
    """Name a parameter's default below its field. The field stays empty, so the worker's default applies."""
    if default is None or field.default:
        return field
    return replace(field, description=f"{field.description}\nDefault: {default}".lstrip())
