"""Resolving annotations to types.

Unlike ``typing.get_type_hints``, this module evaluates only the requested annotations, finds names that a
module imports under ``TYPE_CHECKING``, and accepts recursive aliases.
"""

import ast
import builtins
import functools
import inspect
import sys
import typing
from annotationlib import Format
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from types import GenericAlias, NoneType, UnionType
from typing import Annotated, Any, ForwardRef, Literal, TypeVar, Union


class RecursiveAlias:
    """The base class of the placeholders that represent a recursive alias inside its own definition."""

    target: Any


class VisibleNames(dict[str, Any]):
    """The namespace in which an annotation is evaluated: local names, then module globals, then builtins.

    Args:
        module: the globals of the annotation's module.
        names: the local names.
        may_import: whether to look up an undefined name by executing its import statement from the module's
            ``if TYPE_CHECKING:`` block.
    """

    def __init__(
        self, module: Mapping[str, Any], names: Mapping[str, Any] | None = None, *, may_import: bool = True
    ) -> None:
        super().__init__(names or {})
        self.module = module
        self._may_import = may_import

    def __missing__(self, name: str) -> Any:
        for names in (self.module, vars(builtins)):
            if name in names:
                return names[name]
        if not self._may_import:
            raise KeyError(name)
        imported = {key: self.module.get(key) for key in ("__name__", "__package__", "__spec__")}
        for statement in _type_checking_imports(self.module.get("__name__", "")).get(name, ()):
            # The import may fail because it is circular or exists only in stubs. The name then stays
            # undefined.
            with suppress(Exception):
                exec(statement, imported)  # noqa: S102 - a single import statement from the program's own source
        return imported[name]


def names_in_function(function: Callable[..., Any], *, may_import: bool = True) -> VisibleNames:
    """Return the names that are visible where a function was defined."""
    function = inspect.unwrap(function)
    names = {parameter.__name__: parameter for parameter in getattr(function, "__type_params__", ())}
    for closed in (function, getattr(function, "__annotate__", None)):
        for index, cell in enumerate(getattr(closed, "__closure__", None) or ()):
            # Skip a closure variable that has not been assigned yet.
            with suppress(ValueError):
                if inspect.isclass(value := cell.cell_contents):
                    names[closed.__code__.co_freevars[index]] = value  # type: ignore[union-attr]
    module = getattr(function, "__globals__", None) or globals_of(getattr(function, "__module__", ""))
    return VisibleNames(module, names, may_import=may_import)


def annotations_of(owner: Any) -> Mapping[str, Any]:
    """Return the unresolved annotations of a function, or a class's own (not inherited) annotations."""
    try:
        # An AsyncMock has None.
        return inspect.get_annotations(owner) if isinstance(owner, type) else owner.__annotations__ or {}
    except AttributeError:
        return {}
    except NameError:
        annotations: Mapping[str, Any] = inspect.get_annotations(owner, format=Format.STRING)
        return annotations


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Return a callable's signature, even if its annotations use undefined names."""
    try:
        return inspect.signature(function)
    except NameError:
        return inspect.signature(function, annotation_format=Format.STRING)


def field_type(kind: type[Any], name: str) -> Any:
    """Return the resolved annotation of a field of a class; ``Any`` if it has none.

    Raises:
        NameError: the annotation uses an undefined name.
    """
    for owner in kind.__mro__:
        if name in (annotations := annotations_of(owner)):
            hint = resolve(annotations[name], names_in_class(owner))
            for subclass in reversed(kind.__mro__[: kind.__mro__.index(owner)]):
                for base in vars(subclass).get("__orig_bases__", ()):
                    hint = substitute(hint, type_arguments(base))
            return hint
    return Any


def names_in_class(kind: type[Any]) -> VisibleNames:
    """Return the names that are visible in the body of a class."""
    names = {name: value for name, value in vars(kind).items() if inspect.isclass(value)}
    names |= {value.__name__: value for value in (kind, *getattr(kind, "__type_params__", ()))}
    return VisibleNames(globals_of(kind.__module__), names)


def resolve(hint: Any, visible: VisibleNames | None, aliases: Mapping[str, type[RecursiveAlias]] = {}) -> Any:
    """Evaluate the strings and forward references in an annotation.

    Args:
        hint: the annotation.
        visible: the namespace in which the annotation was written, or None for a type passed as a value.
        aliases: a placeholder for each forward reference that is still being resolved, so that a recursive
            alias can refer to itself.

    Raises:
        NameError: the annotation uses an undefined name, or cannot be evaluated.
    """
    if hint is None:
        return NoneType
    if not isinstance(hint, (str, ForwardRef)):
        return map_arguments(hint, lambda part: resolve(part, visible, aliases))
    text = hint if isinstance(hint, str) else hint.__forward_arg__
    if text in aliases:
        return aliases[text]
    if module := getattr(hint, "__forward_module__", None):
        visible = VisibleNames(globals_of(module), visible)
    try:
        # A lambda in the annotation, such as a validator, looks its names up in the globals.
        names = VisibleNames({}) if visible is None else visible
        value = eval(text, names.module if "lambda" in text and type(names.module) is dict else {}, names)  # noqa: S307 - typing.get_type_hints also uses eval
    except NameError:
        if (value := _recursive_alias_named(text)) is None:
            raise
    except Exception as error:
        raise NameError(f"the annotation {text!r} cannot be evaluated: {error}") from error
    placeholder: type[RecursiveAlias] = type(text, (RecursiveAlias,), {})
    placeholder.target = resolve(value, visible, {**aliases, text: placeholder})
    return placeholder.target


def without_metadata(hint: Any) -> Any:
    """Replace every ``Annotated[T, ...]`` in a type with ``T``."""
    if typing.get_origin(hint) is Annotated:
        return without_metadata(hint.__origin__)
    return map_arguments(hint, without_metadata)


def type_arguments(hint: Any) -> dict[Any, Any]:
    """Return the arguments of a generic class or alias, such as ``Page[Order]``, by type variable."""
    origin = typing.get_origin(hint)
    return dict(zip(getattr(origin, "__parameters__", ()), typing.get_args(hint), strict=False))


def substitute(hint: Any, values: Mapping[Any, Any]) -> Any:
    """Replace type variables, or ``Self``, in a type."""
    if not values:
        return hint
    if isinstance(hint, TypeVar) or hint is typing.Self:
        return values.get(hint, hint)
    if variables := model_variables(hint):
        return hint[tuple(values.get(variable, variable) for variable in variables)]
    return map_arguments(hint, lambda part: substitute(part, values))


def model_variables(hint: Any) -> tuple[Any, ...]:
    """Return the unbound type variables of a generic Pydantic model, which ``typing`` does not report."""
    generic = getattr(hint, "__pydantic_generic_metadata__", None) if inspect.isclass(hint) else None
    return tuple(generic["parameters"]) if generic else ()


def map_arguments(hint: Any, change: Callable[[Any], Any]) -> Any:
    """Return a generic type with ``change`` applied to each of its type arguments."""
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if origin is None or origin is Literal:
        return hint
    types = arguments[:1] if origin is Annotated else arguments
    changed = tuple(
        argument if argument is ... or isinstance(argument, list) else change(argument) for argument in types
    )
    if all(new is old for new, old in zip(changed, types, strict=True)):
        return hint
    if origin in (Union, UnionType):
        return Union[changed]  # noqa: UP007 - the members are computed
    if isinstance(hint, GenericAlias) or origin is Annotated:
        return origin[*changed, *arguments[len(types) :]]
    return hint.copy_with(changed)


def parts_of(hint: Any) -> Iterator[Any]:
    """Yield a type and, recursively, its type arguments."""
    yield hint
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if origin is not Literal:
        for argument in arguments[:1] if origin is Annotated else arguments:
            yield from parts_of(argument)


def union_members(hint: Any) -> tuple[Any, ...]:
    """Return the members of a union, or a one-element tuple for any other type."""
    origin = typing.get_origin(hint)
    if origin is Annotated:
        return union_members(hint.__origin__)
    return typing.get_args(hint) if origin in (Union, UnionType) else (hint,)


def name_of(hint: Any) -> str:
    """Return a type's name as it would appear in an annotation."""
    return str(hint) if typing.get_args(hint) else getattr(hint, "__name__", str(hint))


def globals_of(module: str) -> Mapping[str, Any]:
    """Return the globals of the named module, or an empty mapping if it is not imported."""
    return getattr(sys.modules.get(module), "__dict__", {})


def _recursive_alias_named(name: str) -> Any:
    """Search all modules for a recursive alias with this name, since an alias does not record its module."""
    for module in list(sys.modules):
        alias = globals_of(module).get(name)
        references = (part for part in parts_of(alias) if part is not alias)
        if any(getattr(part, "__forward_arg__", part) == name for part in references):
            return alias
    return None


@functools.lru_cache(256)
def _type_checking_imports(module: str) -> dict[str, list[str]]:
    """Return the imports in a module's ``if TYPE_CHECKING:`` blocks, keyed by the name that each binds."""
    try:
        tree = ast.parse(inspect.getsource(sys.modules[module]))
    except KeyError, OSError, TypeError, SyntaxError:
        return {}
    blocks = (block for block in tree.body if isinstance(block, ast.If))
    guarded = (
        block.body for block in blocks if ast.unparse(block.test).rpartition(".")[2] == "TYPE_CHECKING"
    )
    imports: dict[str, list[str]] = {}
    for node in (node for body in guarded for statement in body for node in ast.walk(statement)):
        if isinstance(node, (ast.Import, ast.ImportFrom)):
            for alias in list(node.names):
                node.names = [alias]
                imports.setdefault(alias.asname or alias.name.partition(".")[0], []).append(ast.unparse(node))
    return imports
