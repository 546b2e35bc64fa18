"""Stand-ins for the types in ``_typing.pyi``, so that every annotation can be evaluated at run time."""

from typing import Any

type Arguments = Any
type AsyncHandler[**P, R] = Any
type Gathered[*Results] = Any
type Input[In] = Any
type NeedsNoInput[R] = Any
type RegisteredHandler[**P, R, Returned] = Any
type TakesInput[In, R] = Any
type TakesTaskAndInput[In, R] = Any
type ThreadRunner = Any
