"""Pickling of the calls, results and errors that a worker and its pool processes exchange."""

import importlib
import inspect
import io
import sys
import traceback
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from multiprocessing.reduction import ForkingPickler
from operator import attrgetter
from types import FunctionType, MethodType
from typing import Any, NoReturn

from flowfabric.codec import Unencodable
from flowfabric.handlers.interactive import has_prompt
from flowfabric.task.step_definitions import definition_of
from flowfabric.task.stored_errors.exceptions import (
    RemoteTraceback,
    StepFailure,
    error_of,
    failure_of,
    summary,
)


def dumps(value: Any, rule: str) -> bytes:
    """Pickle a value, or raise ``Unencodable`` with the rule that it breaks."""
    buffer = io.BytesIO()
    try:
        _Pickler(buffer).dump(value)
    except Unencodable as refusal:
        vars(refusal).pop("__notes__", None)  # Pickle lists our wrappers in notes.
        raise
    except Exception as error:
        raise Unencodable(f"{rule}: {error}") from error
    return buffer.getvalue()


class _Pickler(ForkingPickler):
    def reducer_override(self, value: Any) -> Any:
        """Pickle a function even if its module-level name refers to the handler or step that wraps it.

        Refuse a function or class of an interactive session, whose main module has no file to import.
        """
        is_in_main = isinstance(value, (FunctionType, type)) and value.__module__ == "__main__"
        if is_in_main and has_prompt() and not hasattr(sys.modules["__main__"], "__file__"):
            raise Unencodable(
                f"{value.__qualname__} is defined in a notebook or at a prompt, so another process cannot "
                "import it. Move it into a .py file and import it from there, or remove process=True"
            )
        function = value.__func__ if type(value) is MethodType else value
        if inspect.isfunction(function) and function.__module__ in sys.modules:
            place = function.__module__, function.__qualname__
            if vars(sys.modules[function.__module__]).get(function.__qualname__) is value:
                return NotImplemented
            with suppress(AttributeError):
                if _function_of_handler(*place) is value:
                    return _function_of_handler, place
            with suppress(AttributeError):
                if _function_of_step(*place) is function:
                    # Pickle would look a method up on its instance, and find the declared step.
                    return (
                        (_function_of_step, place)
                        if function is value
                        else (partial, (function, value.__self__))
                    )
        return NotImplemented


def _imported(module: str) -> Any:
    return sys.modules.get(module) or importlib.import_module(module)


def _function_of_handler(module: str, name: str) -> Any:
    return attrgetter(name)(_imported(module)).function


def _function_of_step(module: str, name: str) -> Any:
    found = attrgetter(name)(_imported(module))
    declared = inspect.unwrap(getattr(found, "__func__", found), stop=definition_of)
    return None if (definition := definition_of(declared)) is None else definition.function


@dataclass(frozen=True)
class SentError:
    """An exception with its causes, in a form that can be pickled.

    Pickle drops an exception's cause. It also rebuilds an exception by calling its class with ``args``, which
    many classes reject or misinterpret. So each exception in the chain is sent separately. If pickling would
    alter an exception, it is sent in the form that the journal uses.

    Attributes:
        chain: the exception and its causes, outermost first.
        traceback: the formatted traceback.
    """

    chain: tuple[BaseException | _StoredError, ...]
    traceback: str

    @classmethod
    def of(cls, error: BaseException) -> SentError:
        """Prepare an exception for sending. This never raises."""
        text = "\n" + "".join(traceback.format_exception(error)).rstrip()
        chain = [error]
        while (cause := chain[-1].__cause__) is not None and all(cause is not link for link in chain):
            chain.append(cause)
        return cls(tuple(link if _survives_pickle(link) else _stored(link) for link in chain), text)

    def rebuilt(self, function: Any) -> BaseException:
        """Rebuild the exception. The variables and imports of ``function`` are searched for classes."""
        cause: BaseException = RemoteTraceback(self.traceback)
        for sent in reversed(self.chain):
            error = sent if isinstance(sent, BaseException) else sent.rebuilt(function)
            error.__cause__, cause = cause, error
        return cause


@dataclass(frozen=True)
class _StoredError:
    """An exception that cannot be pickled.

    Attributes:
        failure: the exception's stored form.
        summary: the exception's class name and message.
        classes: the picklable classes in the exception's MRO. Unpickling them imports their modules.
        attributes: the picklable attributes. Pickling preserves more than the stored form does.
    """

    failure: StepFailure
    summary: str
    classes: tuple[type, ...]
    attributes: dict[str, Any]

    def rebuilt(self, function: Any) -> BaseException:
        try:
            error = error_of(self.failure, function, _refuse)
        except AttributeError:
            return ChildProcessError(f"the function raised an exception in its process: {self.summary}")
        vars(error).update(self.attributes)
        return error


def _survives_pickle(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup) and any(
        member.__cause__ is not None or not _survives_pickle(member) for member in error.exceptions
    ):
        return False
    with suppress(Exception):
        copy = copy_by_pickle(error)
        return (
            type(copy) is type(error) and str(copy) == str(error) and vars(copy).keys() >= vars(error).keys()
        )
    return False


def _stored(error: BaseException) -> _StoredError:
    classes = tuple(kind for kind in type(error).__mro__ if copy_by_pickle(kind))
    attributes = {name: value for name, value in vars(error).items() if copy_by_pickle([value])}
    return _StoredError(failure_of(error), summary(error), classes, attributes)


def copy_by_pickle(value: Any) -> Any:
    """Return a value after a pickle round trip, or None if the round trip fails."""
    with suppress(Exception):
        return ForkingPickler.loads(ForkingPickler.dumps(value))
    return None


def _refuse(reason: str) -> NoReturn:
    raise AttributeError(reason)
