"""Context variables that an app carries from a submitter to the handler, as tags of the execution."""

import importlib
import logging
import sys
from collections.abc import Mapping
from contextvars import Context, ContextVar, copy_context
from dataclasses import KW_ONLY, dataclass
from typing import Any, NamedTuple

from flowfabric.contracts.executions import TRACE_TAGS
from flowfabric.contracts.ids import TagKey
from flowfabric.contracts.limits import NAME_CHARS_MAX, TAGS_MAX
from flowfabric.contracts.tags import ENGINE_TAG_PREFIX
from flowfabric.contracts.tenants import count_tags
from flowfabric.errors import InvalidInput
from flowfabric.util.arguments import refusal, require
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

log = logging.getLogger("flowfabric.worker")


@dataclass(frozen=True)
class Carried:
    """A context variable in ``FlowFabric(carry=...)``, with its options.

    Attributes:
        variable: the variable. Its values must be strings; None counts as unset.
        compared: whether the value is part of a submission's content. If False, a submission that repeats an
            idempotency key with another value gets the existing run, which keeps the first value.
    """

    variable: ContextVar[Any]
    _: KW_ONLY
    compared: bool = True


type Carry = Mapping[str, ContextVar[Any] | Carried]


class CarriedVariables:
    """The carried variables of one app.

    Attributes:
        variables: the variables, by tag.
        uncompared: the tags that idempotency keys ignore.
        compared: the other tags.

    Raises:
        InvalidInput: a tag is invalid or reserved, or a variable is not a ``ContextVar``.
    """

    def __init__(self, carry: Carry | None = None) -> None:
        if not isinstance(carry, Mapping | None):
            raise refusal("carry", carry, 'tags with their context variables, such as {"app.user": user}')
        self.variables: dict[str, ContextVar[Any]] = {}
        self.uncompared: tuple[str, ...] = ()
        for tag, given in (carry or {}).items():
            require(tag, TagKey, "carry", f"tags of 1 to {NAME_CHARS_MAX} characters")
            if tag.startswith(ENGINE_TAG_PREFIX) or tag in TRACE_TAGS.values():
                raise refusal("carry", tag, "a tag that FlowFabric does not set itself")
            carried = given if isinstance(given, Carried) else Carried(given)
            if not isinstance(carried.variable, ContextVar) or carried.variable in self.variables.values():
                raise refusal("carry", tag, "a ContextVar of its own for each tag")
            self.variables[tag] = carried.variable
            self.uncompared += () if carried.compared else (tag,)
        self.compared = tuple(tag for tag in self.variables if tag not in self.uncompared)
        self._homes: dict[tuple[str, str], tuple[str, str] | None] = {}

    def tags(self, explicit: dict[str, str]) -> dict[str, str]:
        """Return a submission's tags: the current values of the variables, and the explicit tags, which win.

        Raises:
            InvalidInput: a value is not a string, or there are too many tags.
        """
        tags = {}
        for tag, variable in self.variables.items():
            if tag in explicit or (value := variable.get(None)) is None:
                continue
            if not isinstance(value, str):
                rule = f"a str in the context variable {variable.name!r}"
                raise InvalidInput(field="carry", value=type(value).__name__, rule=rule)
            tags[tag] = value
        if tags and (count := len(tags) + count_tags(explicit)) > TAGS_MAX:
            rule = f"at most {TAGS_MAX}, including the carried tags {', '.join(tags)}"
            raise InvalidInput(field="tags", value=count, rule=rule)
        return {**tags, **explicit} if tags else explicit

    def unset_of(self, tags: Mapping[str, str]) -> dict[str, str]:
        """Return the carried tags whose variables are unset here, as in a thread that a handler started."""
        context = copy_context()
        return {tag: tags[tag] for tag, one in self.variables.items() if tag in tags and one not in context}

    def context_for(self, tags: Mapping[str, str]) -> Context:
        """Return a copy of the current context, in which each variable has its tag's value or is unset."""
        # A variable cannot be removed from a context, so the others are copied into an empty one.
        own = set(self.variables.values())
        values = {variable: value for variable, value in copy_context().items() if variable not in own}
        values.update((variable, tags[tag]) for tag, variable in self.variables.items() if tag in tags)
        context = Context()
        for variable, value in values.items():
            context.run(variable.set, value)
        return context

    def for_process(self, module: str) -> list[SentValue]:
        """Return the current values, for a function of ``module`` that runs in another process."""
        values = []
        for tag, variable in self.variables.items():
            if (value := variable.get(None)) is None:
                continue
            if (tag, module) not in self._homes:
                self._homes[tag, module] = _find_home(variable, module)
            if home := self._homes[tag, module]:
                values.append(SentValue(*home, tag, value))
        return values


class Carrier:
    """The base class of apps, through which another process can find their carried variables."""

    _carried: CarriedVariables


class SentValue(NamedTuple):
    """A carried value, with a global name under which another process finds the variable or its app."""

    module: str
    name: str
    tag: str
    value: Any

    def set(self) -> None:
        """Set the variable in this process."""
        try:
            found = getattr(importlib.import_module(self.module), self.name)
        except (ImportError, AttributeError) as error:
            warn(
                log,
                Code.VARIABLE_NOT_CARRIED,
                f"the carried variable of {self.tag!r} is not set in this process: {error}",
                "Define the variable or the app at the top of a module",
            )
            return
        variable = found._carried.variables[self.tag] if isinstance(found, Carrier) else found  # noqa: SLF001
        variable.set(self.value)


def _find_home(variable: ContextVar[Any], preferred: str) -> tuple[str, str] | None:
    """Return the module and name of a global that is the variable, or an app that carries it."""
    for module in (preferred, *sorted(sys.modules.copy(), key="__main__".__eq__)):
        for name, value in list(getattr(sys.modules.get(module), "__dict__", {}).items()):
            # `isinstance` would initialise lazy objects, such as Django's settings.
            is_app = issubclass(type(value), Carrier)
            if value is variable or (is_app and variable in value._carried.variables.values()):  # noqa: SLF001
                return module, name
    warn(
        log,
        Code.VARIABLE_NOT_CARRIED,
        f"the context variable {variable.name!r} is not carried into processes, because they cannot "
        "import it",
        "Define the variable or the app at the top of a module",
    )
    return None
