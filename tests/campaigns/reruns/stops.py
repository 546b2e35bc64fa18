"""Cancelling a generated handler in a step that streams, or in a plain step before its ``on_rollback``."""

import asyncio
import random
import time
from contextlib import contextmanager
from dataclasses import replace

from flowfabric.reruns.branches import current_branch, is_inside_step
from flowfabric.task.base import runtime_of
from tests.campaigns.reruns.sagas import SagaTrial
from tests.campaigns.reruns.trial import HandlerRun

STREAM_S = 3
"""How long the cancelled stream would go on. It is below the grace, so only an interruption ends it early."""


class StopTrial(SagaTrial):
    """A trial without ``undo=``, whose steps are followed by registrations unless they stream."""

    endings = ("cancelled in a step",)

    def __init__(self, program, cache="off"):
        super().__init__(program, cache)
        disturbance = "fresh workers" if program.disturbance == "fresh workers" else "nothing"
        self.program, self.retries = replace(self.program, form="named", disturbance=disturbance), 0
        self.given_up = set()

    async def judge_effects(self, run, *, is_rolled_back):
        for effect, undone in self.effects.items():
            if undone not in ((0, 1, "raised") if effect.split("#")[0] in self.given_up else (1, "raised")):
                self.faults.append(f"the effect {effect} was undone {undone} times")

    def new_run(self, task):
        return StoppedRun(self, task)


class StoppedRun(HandlerRun):
    def role_of(self, at):
        """Return what a step does. Only the handler's branches register, and not in clean-up blocks."""
        if is_inside_step() or at.endswith("finally.") or not current_branch().is_calling:
            return None
        return random.Random(f"{self.trial.program.seed} {at}").choice(["stream", "booking", "noted booking"])

    async def step(self, at, **options):
        if (role := self.role_of(at)) is None:
            return await super().step(at, **options)
        with self.noting_failure(at), self.excusing(at):
            if role == "stream":
                return self.returned(at, await self.task.step("work", self.stream, at, **options))
            value = await self.task.step("work", self.work, at, has_undo=True, **options)
            if role == "noted booking":
                await self.task.note(at=at)
            await self.task.on_rollback("undo", self.undo, value, at)
        return self.returned(at, value)

    def plain_step(self, at, name="work", **options):
        if name != "work" or (role := self.role_of(at)) is None:
            return super().plain_step(at, name, **options)
        with self.noting_failure(at), self.excusing(at):
            if role == "stream":
                return self.returned(at, self.task.step("work", self.plain_stream, at, **options))
            value = self.task.step("work", self.plain_work, at, has_undo=True, **options)
            if role == "noted booking":
                self.task.note(at=at)
            self.task.on_rollback("undo", self.undo, value, at)
        return self.returned(at, value)

    @contextmanager
    def excusing(self, at):
        """Forget an effect that the program itself has cut off from its registration, as a lost race does."""
        try:
            yield
        except BaseException:
            lease = runtime_of(self.task).leased.lease
            if not (lease.cancellations or lease.claim.rollback):
                self.trial.given_up.add(at)
            raise

    async def stream(self, at, **options) -> str:
        await self.task.emit("token", at)
        value = await self.work(at, **options)
        if self.is_cancelled_in(value):
            await asyncio.sleep(STREAM_S)
            self.trial.faults.append(f"the stream {at} was not interrupted")
        return value

    def plain_stream(self, at, **options) -> str:
        self.task.emit("token", at)
        value = self.plain_work(at, **options)
        if self.is_cancelled_in(value):
            for _ in range(STREAM_S * 100):
                self.task.emit("token", at)
                time.sleep(0.01)
            self.trial.faults.append(f"the stream {at} was not interrupted")
        return value

    def is_cancelled_in(self, value):
        is_cancelled = value.endswith(f"#{self.trial.cancelled_at}")
        self.trial.counts["cancelled streams"] += is_cancelled
        return is_cancelled
