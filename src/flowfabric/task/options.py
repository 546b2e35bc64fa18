"""Types of the keyword arguments that ``SyncTask`` passes on to ``Task``, which defines their defaults."""

from collections.abc import Callable, Iterable, Mapping
from datetime import timedelta
from typing import Any, TypedDict

from flowfabric.client.approvals import ApprovalRequest
from flowfabric.contracts.policy import Backoff, TimeoutBehavior
from flowfabric.contracts.suspensions import ResumePolicy, SuspensionReasonCode
from flowfabric.task.journal.signals import PublishedWaitpoint


class StepKwargs(TypedDict, total=False):
    """The keyword arguments of ``Task.with_options``."""

    retries: float | None
    backoff: Backoff | timedelta | float | None
    timeout: timedelta | float | None
    process: bool | None
    shield: bool | None
    deadline: timedelta | float | None
    retry_on: Iterable[str | type[Exception]] | None
    give_up_on: Iterable[str | type[Exception]] | None


class WaitKwargs(TypedDict, total=False):
    """The keyword arguments of ``Task.wait_for_signal`` that do not affect the type of its result."""

    timeout: timedelta | float | None
    waitpoint: PublishedWaitpoint | None
    reason: SuspensionReasonCode
    question: str
    choices: Mapping[str, Any] | Iterable[str] | None
    schema: Mapping[str, Any] | None


class SignalKwargs(WaitKwargs, total=False):
    """The keyword arguments of ``Task.wait_for_signal``."""

    payload_type: Any


class ApprovalKwargs(TypedDict, total=False):
    """The keyword arguments of ``Task.wait_for_approval``."""

    question: str
    of: Iterable[str]
    quorum: int
    payload_type: Any
    timeout: timedelta | float | None
    notify: Callable[[ApprovalRequest], object] | None
    remind_every: timedelta | float | None
    escalate_after: timedelta | float | None
    escalate_to: Iterable[str]


class SuspendKwargs(TypedDict, total=False):
    """The keyword arguments of ``Task.suspend``."""

    timeout: timedelta | float | None
    timeout_behavior: TimeoutBehavior
    resume_policy: ResumePolicy | None
    reason: SuspensionReasonCode
    name: str


class WaitpointKwargs(TypedDict, total=False):
    """The keyword arguments of ``Task.create_waitpoint``."""

    expires_in: timedelta | float
    payload_type: Any


class LinkKwargs(TypedDict, total=False):
    """The keyword arguments of ``Task.waitpoint_link``."""

    question: str
    choices: Mapping[str, Any] | None
    public_url: str | None
    person: str | None
