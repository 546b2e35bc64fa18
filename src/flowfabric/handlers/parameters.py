"""A handler's parameters, and the conversion between its arguments and a stored input.

An input has one of two forms. A *plain input* is one value, and its binding says which parameters it fills;
see ``core.payloads.input_bindings``. A bound call is stored as an object with the encoding
``json+arguments``, which always means arguments by name.
"""

import inspect
import itertools
import logging
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Annotated, Any, Final

from flowfabric.codec import (
    BYTES,
    JSON,
    Undecodable,
    Unencodable,
    decode_accepted,
    decode_value,
    encode_message,
    encode_value,
    require_decoded,
    require_type,
)
from flowfabric.codec.arguments import (
    by_position,
    decode_arguments,
    encode_arguments,
    reusable,
    split_arguments,
)
from flowfabric.codec.constraints import Constraints, Converter
from flowfabric.codec.json_form import fields_of
from flowfabric.codec.json_readers import reader_of
from flowfabric.codec.lost_types import first_change, sample_of
from flowfabric.codec.type_hints import signature_of
from flowfabric.contracts.inputs import InputBinding
from flowfabric.core.payloads.input_bindings import NO_INPUT, Input, Signature, new_binding
from flowfabric.core.payloads.payload_marks import ARGUMENTS
from flowfabric.handlers.fields import Field, field_of, merged
from flowfabric.handlers.signatures import (
    POSITIONAL,
    VARIADIC,
    annotation_of,
    task_class_of,
    type_of,
    underlying_function,
)
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code
lazy from flowfabric.codec.type_schemas import arguments_schema, constrained_schema, input_schema

log = logging.getLogger("flowfabric.worker")

_SCALARS: Final = frozenset({type(None), bool, int, float, str, bytes})


class Parameters:
    """The parameters of a handler's function that an input fills.

    These are all its parameters except the task, the dependencies and the keywords of a ``partial``.

    Attributes:
        takes_task: whether the function's first parameter is the task.
        named: the parameters by name, in order, without ``*args`` and ``**kwargs``.
        positional: the names of the parameters that can be given by position.
        required: the names of the parameters without a default.
        single: the parameter that takes a plain input, or None if a plain input lists the arguments.
        binding: how a new plain input fills the parameters.
        others: the name of the ``**kwargs`` parameter, if there is one.
        is_empty: whether there are no parameters at all. Such a handler ignores a stored input.
        is_hook: whether the handler has been named as a failure hook, which need not take its input.
        fields: the parameters whose default comes from a field specifier, such as ``Field(3)``.

    Raises:
        TypeError: the task parameter has the wrong class, or a required argument could never be decoded.
    """

    is_hook = False

    def __init__(
        self, function: Callable[..., Any], kind: str, dependencies: Container[str], *, is_async: bool | None
    ) -> None:
        self._function, self._kind = function, kind
        listed = signature_of(function).parameters
        rest = [parameter for parameter in listed.values() if parameter.name not in dependencies]
        self.takes_task = bool(rest) and _is_task(function, rest[0], is_async=is_async)
        rest = [p for p in rest[self.takes_task :] if p.name not in getattr(function, "keywords", ())]
        self.named = {parameter.name: parameter for parameter in rest if parameter.kind not in VARIADIC}
        self.positional = [parameter.name for parameter in rest if parameter.kind in POSITIONAL]
        first = self.positional[:1]
        self.others = next((p.name for p in rest if p.kind is p.VAR_KEYWORD), None)
        self.is_empty = not rest
        self._has_varargs = any(parameter.kind is parameter.VAR_POSITIONAL for parameter in rest)
        self._reserved = {*listed, *getattr(function, "keywords", ())} - {p.name for p in rest}
        # The types of optional parameters are resolved on first use, because a parameter that no input ever
        # fills may have any annotation.
        self._types: dict[str, Any] = {}
        self._constraints: dict[str, Constraints] = {}
        # Pydantic's `validate_call` applies the signature itself, and no validator may run twice.
        self._validates_itself = hasattr(underlying_function(function), "raw_function")
        own = {} if self._validates_itself else self.named
        self._specified = {name: one for name, p in own.items() if (one := field_of(p.default))}
        written = [name for name, p in self.named.items() if p.default is p.empty]
        without_default = [name for name, field in self._specified.items() if not field.has_default]
        for name in (*first, *written):
            self._resolve(name)
        for name in without_default:
            with suppress(TypeError):
                self._resolve(name)
        lacking = [name for name in self.named if name in written or name in without_default]
        self.fields = {
            name: self._specified[name]
            for name in self.named
            if name in self._specified and self._specified[name].has_default
        }
        self.required = [name for name in lacking if name not in self.fields]
        # A default inside `Annotated` does not count, because it never has: stored inputs keep their meaning.
        self.single = first[0] if first and lacking in ([], first) else None
        self.binding = InputBinding(
            positional=tuple(self.positional),
            keyword_only=tuple(name for name in self.named if name not in self.positional),
            lists_arguments=self.single is None and not self.is_empty,
            is_optional=not self.required,
        )
        for name in written:
            label = "the input" if name == self.single else f"the parameter {name!r}"
            require_type(self._types[name], f"{label} of handler {kind!r}")

    def known_type_of(self, name: str) -> Any:
        """Return the type that an argument was decoded as, or ``Any`` if its annotation was not needed."""
        return self._types.get(name if name in self.named else self.others or name, Any)

    def type_of(self, name: str) -> Any:
        """Return the type of an argument.

        Raises:
            Undecodable: the parameter's annotation cannot be resolved.
        """
        parameter = name if name in self.named else self.others or name
        if parameter not in self._types:
            try:
                self._resolve(parameter)
            except TypeError as error:
                raise Undecodable(str(error)) from None
        return self._types[parameter]

    def _resolve(self, name: str) -> None:
        """Read a parameter's annotation: its type, its constraints and its field specifiers."""
        hint = (type_of if self._validates_itself else annotation_of)(self._function, name)
        fields = [*filter(None, map(field_of, getattr(hint, "__metadata__", ())))]
        own = self._specified.get(name)
        # `Constraints` reads Pydantic's fields in an annotation itself, at any depth.
        added = [item for field in fields for item in field.metadata if isinstance(item, Converter)]
        added += own.metadata if own else ()
        if constraints := Constraints(Annotated[hint, *added] if added else hint):
            self._constraints[name] = constraints
        if fields and name in self.named:
            default = self.named[name].default
            self._specified[name] = merged([*fields, own or Field(default=default)])
        self._types[name] = constraints.bare

    def _constraints_of(self, name: str) -> Constraints | None:
        self.type_of(name)
        return self._constraints.get(name if name in self.named else self.others or name)

    @property
    def max_items(self) -> int | None:
        """The greatest length of a plain input, or None if its parameter states none."""
        constraints = self._constraints.get(self.single or "")
        return None if constraints is None else constraints.max_length

    @cached_property
    def aliases(self) -> dict[str, str]:
        """The name of the parameter that each alias stands for. A parameter's own name is never an alias."""
        for name in self.named:
            with suppress(Undecodable):
                self.type_of(name)
        return {
            alias: name
            for name, field in self._specified.items()
            for alias in field.aliases
            if alias not in self.named
        }

    def _renamed(self, values: Mapping[str, Any]) -> dict[str, Any]:
        renamed: dict[str, Any] = {}
        for given, value in values.items():
            name = given if given in self.named else self.aliases.get(given, given)
            if name in renamed:
                raise Undecodable(f"argument {name!r} is given twice")
            renamed[name] = value
        return renamed

    @cached_property
    def has_plain_types(self) -> bool:
        """Whether it is known that no parameter's type has validators. Read it only after ``decode``."""
        if self.others is not None or self._constraints or self.named.keys() - self._types.keys():
            return False
        try:
            return all(reader_of(kind).is_plain for kind in self._types.values())
        except NameError:
            return False

    def schema_of(self, name: str) -> str:
        """Return the JSON Schema of an argument, or an empty string if its annotation cannot be resolved."""
        try:
            constraints = self._constraints_of(name)
            return (
                input_schema(self.type_of(name)) if constraints is None else constrained_schema(constraints)
            )
        except Undecodable:
            return ""

    @cached_property
    def signature(self) -> Signature:
        """The binding and the schemas that the handler's declaration publishes."""
        if self.is_empty:
            return Signature(self.binding, "", "")
        schemas = {name: self.schema_of(name) for name in self.named}
        listed = arguments_schema(
            schemas,
            positional=self.positional,
            required=self.required,
            others=None if self.others is None else self.schema_of(self.others),
            aliases=self.aliases,
        )
        return Signature(self.binding, listed if self.single is None else schemas[self.single], listed)

    def bind(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Return a call's arguments by name.

        Raises:
            Undecodable: an argument is missing, unknown or given twice.
        """
        if self._has_varargs and len(args) > len(self.positional):
            raise Undecodable("arguments are stored by name, so *args cannot be filled; take a list instead")
        values, kwargs = by_position(args, self.positional), self._renamed(kwargs)
        if twice := values.keys() & kwargs.keys():
            raise Undecodable(f"argument {min(twice)!r} is given twice")
        values.update(kwargs)
        self._require_names(values)
        for name, value in values.items():
            if isinstance(value, Iterator):
                values[name] = reusable(value, self.type_of(name))
        return values

    def _require_names(self, names: Collection[str]) -> None:
        for name in names:
            if name not in self.named and (self.others is None or name in self._reserved):
                known = (
                    f"its parameters are {', '.join(self.named)}" if self.named else "it has no parameters"
                )
                raise Undecodable(f"argument {name!r} is unknown; {known}")
        if missing := [repr(name) for name in self.required if name not in names]:
            subject = "argument {} is" if len(missing) == 1 else "arguments {} are"
            raise Undecodable(f"{subject.format(', '.join(missing))} missing")

    def is_plain(self, values: Mapping[str, Any]) -> bool:
        """Return whether a call is stored as a plain input, which every release and language can send."""
        return not values or (len(values) == 1 and values.get(self.single or "") is not None)

    def encode_call(self, values: Mapping[str, Any]) -> tuple[bytes, str]:
        """Encode the arguments that ``bind`` returned, and return the bytes with their encoding.

        Raises:
            Undecodable, Unencodable: an argument has the wrong type, or cannot be stored.
        """
        if not self.is_plain(values):
            return self._encode_arguments(values)
        try:
            return self.encode(next(iter(values.values()), None), is_bound=True)
        except (Undecodable, Unencodable) as error:
            raise type(error)(f"argument {self.single!r}: {error}") from None

    def encode_by_name(self, values: Mapping[str, Any]) -> bytes:
        """Encode arguments as a JSON object, and check their types but not their constraints.

        Raises:
            Undecodable, Unencodable: an argument has the wrong type, or cannot be stored.
        """
        return encode_arguments(values, lambda name: self._form_of(name, encode_value, values[name]))

    def _encode_arguments(self, values: Mapping[str, Any]) -> tuple[bytes, str]:
        encoded = self._checked(self.encode_by_name(values), ARGUMENTS)
        for name, value in values.items():
            if type(value) not in _SCALARS and self.type_of(name) is Any:
                self._warn_of_lost_type(name, value)
        return encoded

    def _warn_of_lost_type(self, name: str, value: Any) -> None:
        """Warn if a parameter without a type is going to get another value than the given one."""
        sample = sample_of(value)
        if (change := first_change(sample, decode_value(*encode_value(sample)))) is not None:
            warn(
                log,
                Code.INPUT_TYPE_LOST,
                f"the parameter {name!r} of the handler {self._kind!r} has no type, so a {change.part} of "
                f"the class {change.before} reaches the handler as {change.after}",
                "Annotate the parameter",
                handler=self._kind,
            )

    def _form_of(self, name: str, convert: Callable[..., Any], *given: Any) -> Any:
        """Return an argument's type, or ``Any`` if ``convert`` refuses it but a validator may accept it."""
        expected, constraints = self.type_of(name), self._constraints_of(name)
        if constraints is not None and constraints.accepts_other_forms:
            try:
                convert(*given, expected)
            except Undecodable:
                return Any
        return expected

    def _checked(self, payload: bytes, encoding: str) -> tuple[bytes, str]:
        if self._constraints:
            self.decode(payload, encoding)
        return payload, encoding

    def encode(self, value: Any, *, is_bound: bool = False) -> tuple[bytes, str]:
        """Encode a plain input, and return the bytes with their encoding.

        With ``is_bound``, the value is known to be the first argument.

        Raises:
            Undecodable, Unencodable: the input does not fit the parameters, or cannot be stored.
        """
        if self.single is not None and (self.required or value is not None):
            if type(value) is dict and not is_bound and self._names_arguments(value):
                return self._encode_arguments(self.bind((), value))
            expected = self._types[self.single]
            value = reusable(value, expected)
            if self.single not in self._constraints:
                encoded = encode_value(value, expected)
                if expected is Any and type(value) not in _SCALARS:
                    self._warn_of_lost_type(self.single, value)
                return encoded
            return self._checked(*encode_value(value, self._form_of(self.single, encode_value, value)))
        if self.is_empty:
            return encode_value(value)
        if value is None:
            payload, encoding = encode_value(value)
            self.decode(payload, encoding)
            return payload, encoding
        if isinstance(value, (list, tuple)):
            values = self.bind(value, {})
        elif isinstance(value, Mapping) and all(isinstance(name, str) for name in value):
            values = self.bind((), value)
        elif (fields := fields_of(value)) is not None:
            values = self.bind((), fields)
        else:
            raise Undecodable(f"one value does not fill {self._listed()}; use {self._kind}.bind(...)")
        payload, _ = self._encode_arguments(values)
        # A submitter without the handler sends the value as it is. Store the same bytes if nothing is lost,
        # so that both can use one idempotency key.
        with suppress(Unencodable, Undecodable):
            sent, encoding = encode_message(value)
            if split_arguments(sent, self.positional) == split_arguments(payload, ()):
                return sent, encoding
        return payload, ARGUMENTS

    def _names_arguments(self, value: dict[Any, Any]) -> bool:
        known = value.keys() & self.named.keys() | value.keys() & self.aliases.keys()
        if not known or (self.others is None and known != value.keys()):
            return False  # Most inputs end here, without the cost of a schema.
        try:
            return new_binding(self.signature, Input(*encode_message(value))).lists_arguments
        except Unencodable:
            return False

    def _listed(self) -> str:
        return f"the parameters {', '.join(self.named)}" if self.named else "any parameter"

    def decode(
        self,
        payload: bytes,
        encoding: str | None,
        binding: InputBinding | None = None,
        *,
        has_begun: bool = False,
        is_constrained: bool = True,
    ) -> dict[str, Any]:
        """Decode an input into arguments by name. Arguments that were omitted are left out.

        Args:
            payload: the encoded input.
            encoding: the payload's encoding.
            binding: the parameters that a plain input fills. By default, it is read like a new input.
            has_begun: whether an earlier run has already accepted the input. If so, validators cannot reject
                it, so that the execution is not stopped half-way.
            is_constrained: whether to apply the constraints and validators of the parameters themselves.

        Raises:
            Undecodable: the input does not fit the parameters.
        """
        binding = binding or self.binding
        if encoding != ARGUMENTS:
            require_decoded(payload, encoding)
            is_omitted = payload == b"null" and binding.is_optional
            if binding.positional and not (binding.lists_arguments or is_omitted):
                name, decode = binding.positional[0], decode_accepted if has_begun else decode_value
                if name == self.single and name not in self._constraints:
                    return {name: decode(payload, encoding, self._types[name])}
                name = self.aliases.get(name, name)
                self._require_names([name])
                if not is_constrained or (constraints := self._constraints_of(name)) is None:
                    return {name: decode(payload, encoding, self.type_of(name))}
                value = decode(payload, encoding, self._form_of(name, decode, payload, encoding))
                data = payload if encoding in (JSON, None) else None
                return {name: constraints.apply(value, data, is_accepted=has_begun)}
            if payload in NO_INPUT:
                self._require_names(())
                return {}
            if self.is_empty:
                self._warn_of_ignored_input()
                return {}
            if encoding == BYTES and payload.lstrip()[:1] not in (b"{", b"["):
                raise Undecodable(f"raw bytes do not fill {self._listed()}")
        members = self._renamed(split_arguments(payload, binding.positional))
        self._require_names(members)
        values = decode_arguments(
            payload,
            members,
            lambda name: self._form_of(name, decode_value, members[name], JSON),
            is_accepted=has_begun,
        )
        for name in values if self._constraints and is_constrained else ():
            values[name] = self._applied(name, values[name], members[name], is_accepted=has_begun)
        return values

    def _applied(self, name: str, value: Any, data: bytes | None, *, is_accepted: bool) -> Any:
        try:
            constraints = self._constraints_of(name)
            return value if constraints is None else constraints.apply(value, data, is_accepted=is_accepted)
        except Undecodable as error:
            raise Undecodable(f"argument {name!r}: {error}") from None

    def with_field_defaults(self, values: Mapping[str, Any], *, has_begun: bool = False) -> dict[str, Any]:
        """Add the defaults that Python would not pass: those of omitted arguments with a field specifier.

        Raises:
            Undecodable: a default that its specifier wants validated violates a constraint.
        """
        completed = dict(values)
        for name in self.fields:
            if name not in completed:
                with suppress(Undecodable):  # An omitted parameter may have any annotation.
                    self.type_of(name)
                field = self._specified[name]
                earlier = itertools.takewhile(name.__ne__, self.named)
                value = field.default_for(
                    {one: completed.get(one, self.named[one].default) for one in earlier}
                )
                if field.validates_default:
                    value = self._applied(name, value, None, is_accepted=has_begun)
                completed[name] = value
        return completed

    def computed_defaults(self, given: Container[str]) -> list[str]:
        """Return the omitted parameters whose default comes from a factory, and so may differ each time."""
        return [name for name, field in self.fields.items() if field.factory and name not in given]

    def validated(self, given: Iterable[str]) -> list[str]:
        """Return the given arguments that a validator of their parameter may change."""
        return [name for name in given if (own := self._constraints_of(name)) and own.runs_code]

    def _warn_of_ignored_input(self) -> None:
        if self.is_hook:
            return
        problem = f"handler {self._kind!r} takes no input, so the run's stored input is ignored"
        warn(
            log,
            Code.INPUT_IGNORED,
            problem,
            "Give the handler a parameter, or submit no input",
            handler=self._kind,
        )

    def arranged(self, values: dict[str, Any]) -> tuple[list[Any], dict[str, Any]]:
        """Split decoded arguments into those to pass by position and those to pass by keyword."""
        args, kwargs = [], dict(values)
        for name in self.positional:
            if name in kwargs:
                args.append(kwargs.pop(name))
            elif kwargs and (parameter := self.named[name]).kind is parameter.POSITIONAL_ONLY:
                args.append(parameter.default)
            else:
                break
        return args, kwargs

    def with_defaults(self, values: Mapping[str, Any]) -> dict[str, Any]:
        """Return decoded arguments in the order of the parameters, with the defaults of omitted arguments."""
        defaults = {name: parameter.default for name, parameter in self.named.items()}
        return defaults | (self.with_field_defaults(values) if self.fields else dict(values))


def _is_task(function: Callable[..., Any], parameter: inspect.Parameter, *, is_async: bool | None) -> bool:
    hint = type_of(function, parameter.name, None) if parameter.kind in POSITIONAL else None
    if (task_class := task_class_of(hint)) is None:
        return hint is None and parameter.name == "task"
    # `_is_async` has a leading underscore only to keep it out of the public API of `Task`.
    if is_async not in (None, task_class._is_async):  # noqa: SLF001
        expected = "an async handler takes a Task" if is_async else "a sync handler takes a SyncTask"
        raise TypeError(f"{expected}, not a {task_class.__name__}")
    return True
