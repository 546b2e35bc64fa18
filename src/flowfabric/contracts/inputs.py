"""The stored description of how an input fills its handler's parameters."""

from typing import Annotated

from msgspec import Meta

from flowfabric.contracts.base import Value
from flowfabric.contracts.ids import Name


class InputBinding(Value, omit_defaults=True):
    """The parameters for which a plain input was accepted, so that a deployment cannot change its meaning."""

    positional: Annotated[tuple[Name, ...], Meta(max_length=1_024)] = ()
    """The parameters that can be given by position, in order."""
    keyword_only: Annotated[tuple[Name, ...], Meta(max_length=1_024)] = ()
    lists_arguments: bool = False
    """Whether the input is an object or an array of arguments. Otherwise it is the first argument."""
    is_optional: bool = False
    """Whether ``null`` stands for no arguments."""
    is_checked: bool = True
    """False if the input was not compared with the parameters: it is coded, or they were not published."""

    @property
    def names(self) -> tuple[str, ...]:
        """The names of all parameters."""
        return self.positional + self.keyword_only
