"""Context managers through which users' exceptions pass."""

import functools
from collections.abc import Callable, Generator


class _Block[T]:
    def __init__(self, generator: Generator[T]) -> None:
        self._generator = generator

    def __enter__(self) -> T:
        return next(self._generator)

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> bool | None:
        if error is None:
            next(self._generator, None)
            return False
        traceback = error.__traceback__
        try:
            self._generator.throw(error)
        except BaseException as raised:
            if isinstance(raised, StopIteration) and raised is not error:
                return True
            # A generator turns a `StopIteration` that passes through it into a `RuntimeError`.
            if raised is not error and not (isinstance(error, StopIteration) and raised.__cause__ is error):
                raise
        error.with_traceback(traceback)
        return False


def transparent_context[**P, T](function: Callable[P, Generator[T]]) -> Callable[P, _Block[T]]:
    """Make a context manager as ``contextlib.contextmanager`` does, without changing exceptions.

    ``contextlib`` assigns to the exception's ``__traceback__``, which a frozen dataclass refuses.
    """

    @functools.wraps(function)
    def make(*args: P.args, **kwargs: P.kwargs) -> _Block[T]:
        return _Block(function(*args, **kwargs))

    return make
