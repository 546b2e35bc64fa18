"""Handler options that compute a key from the handler's arguments: ``lock`` and ``quota_key``."""

import re
from collections.abc import Callable
from typing import Any, Final, TypeGuard
from uuid import UUID

from flowfabric.codec import decode_value
from flowfabric.codec.type_hints import signature_of
from flowfabric.contracts.ids import Name, Places
from flowfabric.contracts.inputs import InputBinding
from flowfabric.contracts.limits import NAME_CHARS_MAX, PLACES_MAX
from flowfabric.errors import InvalidInput
from flowfabric.handlers.parameters import Parameters
from flowfabric.handlers.signatures import POSITIONAL, VARIADIC
from flowfabric.handlers.templates import Template, TemplateKey
from flowfabric.util.arguments import refusal, require

_FIELD: Final = re.compile(r"(?<!\{)\{(\w+)[\w.]*\}")

type KeyCallable = Callable[..., str | int | UUID | None]
type KeyOption = Template | KeyCallable


class KeyFunction:
    """A user's function, matched to a handler's parameters.

    A function that needs a single argument gets the first. Any other function gets the arguments that it
    has parameters for: by name if the handler has all those names, and otherwise by position.

    Attributes:
        takes_first: whether the function gets only the first argument.

    Raises:
        TypeError: the handler's arguments cannot fill the function's parameters.
    """

    def __init__(self, option: str, function: KeyCallable, parameters: Parameters) -> None:
        self._option, self._function, self._parameters = option, function, parameters
        try:
            self._signature = signature_of(function)
        except ValueError:  # some built-ins, such as `str`, have no signature
            self.takes_first = True
            return
        listed = self._signature.parameters.values()
        named = [parameter for parameter in listed if parameter.kind not in VARIADIC]
        required = [parameter for parameter in named if parameter.default is parameter.empty]
        # A `quota_key` function has always had its optional parameters to itself.
        wants_more = option == "lock" and any(
            parameter.name in parameters.named for parameter in named if parameter not in required
        )
        self.takes_first = len(required) == 1 and required[0].kind in POSITIONAL and not wants_more
        if self.takes_first:
            self._require_first(required[0].name)
            return
        kinds = {parameter.kind for parameter in listed}
        self._names = None if VARIADIC[1] in kinds else {parameter.name for parameter in named}
        is_by_name = kinds.isdisjoint((POSITIONAL[0], VARIADIC[0])) and all(
            parameter.name in parameters.named for parameter in named if parameter.kind in POSITIONAL
        )
        count = None if VARIADIC[0] in kinds else sum(parameter.kind in POSITIONAL for parameter in named)
        self._by_position = [] if is_by_name else parameters.positional[:count]
        for own, given in zip(named, self._by_position, strict=False):
            if own.name != given and own.name in parameters.named:
                raise TypeError(
                    f"the parameter {own.name!r} of the {option} function would get the handler's argument "
                    f"{given!r}. Give all its parameters the handler's names: {', '.join(parameters.named)}"
                )
        try:
            possible = [*parameters.named, *(parameter.name for parameter in named if parameters.others)]
            args, kwargs = self._arguments(dict.fromkeys(possible))
            self._signature.bind(*args, **kwargs)
        except TypeError as error:
            raise TypeError(
                f"the {option} function cannot be called with the handler's arguments ({error}). Give it "
                f"parameters with the handler's names: {', '.join(parameters.named) or 'none'}"
            ) from None

    def _require_first(self, name: str) -> None:
        names = list(self._parameters.named)
        # A `quota_key` function of a handler with a single input has always been free to use any name.
        is_established = self._option == "quota_key" and self._parameters.single is not None
        if name in names[1:] and not is_established:
            raise TypeError(
                f"a {self._option} function with one parameter gets the handler's first argument, "
                f"{names[0]!r}. To get {name!r}, ask for it by keyword: lambda *, {name}: ..."
            )

    def _arguments(self, values: dict[str, Any]) -> tuple[list[Any], dict[str, Any]]:
        args = [values.pop(name) for name in self._by_position]
        return args, {name: values[name] for name in values if self._names is None or name in self._names}

    def _gets(self, name: str) -> bool:
        if self.takes_first:
            return name == next(iter(self._parameters.named))
        return name in self._by_position or self._names is None or name in self._names

    def key_of(
        self,
        payload: bytes,
        encoding: str | None,
        binding: InputBinding | None = None,
        *,
        has_begun: bool = False,
    ) -> str | None:
        """Call the function with the arguments that the handler will get, including defaults.

        Raises:
            InvalidInput: the function did not return a str, an int, a UUID or None, or it would get the
                value of a default factory.
        """
        given = self._parameters.decode(payload, encoding, binding, has_begun=has_begun)
        values = self._parameters.with_defaults(given)
        for name in self._parameters.computed_defaults(given) if self._parameters.fields else ():
            if self._gets(name):
                raise InvalidInput(
                    field="input",
                    rule=f"the {self._option} function gets the argument {name!r}, whose default factory may "
                    "give the handler another value; pass that argument",
                    rule_is="problem",
                )
        if not self.takes_first:
            args, kwargs = self._arguments(values)
            key: object = self._function(*args, **kwargs)
        elif self._parameters.named:
            key = self._function(next(iter(values.values())))
        else:
            key = self._function(decode_value(payload, encoding))
        if key is not None and not isinstance(key, (str, int, UUID)):
            raise refusal(self._option, key, "its function returns a str, an int, a UUID or None")
        return None if key is None else str(key)


def is_computed(option: object) -> TypeGuard[KeyOption]:
    """Return whether the value of ``lock=`` or ``quota_key=`` derives the key from the input."""
    return callable(option) or isinstance(option, Template)


def computed_key(option: str, given: KeyOption, parameters: Parameters) -> KeyFunction | TemplateKey:
    """Match a function or a template to a handler's parameters."""
    if isinstance(given, Template):
        return TemplateKey(option, given, parameters)
    return KeyFunction(option, given, parameters)


def handler_lock(
    given: str | KeyOption | None, kind: str, parameters: Parameters
) -> str | KeyFunction | TemplateKey | None:
    """Return a handler's fixed lock, or its function or template, matched to the parameters."""
    if given is None or isinstance(given, str):
        refuse_unfilled_key("lock", given, kind, parameters)
        return given
    return computed_key("lock", given, parameters)


def refuse_unfilled_key(option: str, key: object, kind: str, parameters: Parameters) -> None:
    """Raise ``InvalidInput`` if a fixed lock name or quota key has a parameter's name in braces."""
    fields = _FIELD.findall(key) if isinstance(key, str) else ()
    if name := next((name for name in fields if name in parameters.named), None):
        raise InvalidInput(
            f"{option}= of the handler {kind!r} has its parameter {name!r} in braces, but is a fixed text, "
            f"which all these runs would share. To fill it in, give the handler {option}=Template(...) with "
            "that text.",
            field=option,
        )


def submitted_lock(
    given: object,
    parameters: Parameters | None,
    value: Any,
    payload: bytes,
    encoding: str,
    *,
    binding: InputBinding | None = None,
) -> str | None:
    """Return the lock that ``lock=`` names. Without the handler's parameters, a function gets the input."""
    if not is_computed(given):
        return lock_name(given)
    if parameters is None:
        if isinstance(given, Template):
            raise refusal(
                "lock", given, "a name, because this app lacks the handler; or set the Template there"
            )
        return lock_name(given(value))
    return lock_name(computed_key("lock", given, parameters).key_of(payload, encoding, binding))


def lock_name(key: object) -> str | None:
    """Return the name of a lock, given as an option or by a function.

    Raises:
        InvalidInput: the value is not None, a valid name, an int or a UUID.
    """
    if key is None:
        return None
    name = str(key) if isinstance(key, (int, UUID)) else key
    require(name, Name, "lock", f"1 to {NAME_CHARS_MAX} characters without control characters")
    return str(name)


def require_places(places: object) -> None:
    """Raise ``InvalidInput`` unless the value of ``places=`` is None or within its limits."""
    if places is not None:
        require(places, Places, "places", f"a whole number from 1 to {PLACES_MAX}")
