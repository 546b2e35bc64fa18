"""The app that histories run, and the outside world on which its steps act.

The handlers report what they see to the ``Shop``, which lists every broken promise in ``faults``.
An order is a dict. Corrections change its account, amount and address, but never its number or customer.
"""

import asyncio
from collections import defaultdict
from contextlib import contextmanager, suppress

from flowfabric import Batch, Failure, Fatal, FlowFabric, Task
from flowfabric.codec import Encrypt

ACCOUNTS = ("a", "b", "c")
STEPS = {
    "pay": ("charge", "invoice", "ship"),
    "deposit": ("book", "confirm"),
    "deposit_late": ("book", "confirm"),
    "basket": ("open", "close"),
    "wholesale": ("open", "close"),
    "letters": ("print",),
}
"""The steps from which each kind is forked.

A fork between a step and the registration of its compensation is left out: the engine cannot know that they
belong together, so the original and the fork would each undo the step.
"""


def marker_of(customer):
    """The text that every address of a customer contains, and that an erasure must remove."""
    return f"Mustermann-{customer}-"


def account_lock(order):
    return f"account/{order['account']}"


class Shop:
    def __init__(self, *, is_encrypted):
        self.ff = FlowFabric("memory://", codec=[Encrypt({"key": bytes(32)})] if is_encrypted else None)
        self.faults = []
        self.broken = set()
        """The names of the steps that fail at present."""
        self.basis = {}
        """The order with which the first step in each run's journal was executed."""
        self.running = defaultdict(list)
        self.has_begun, self.may_stop = asyncio.Event(), asyncio.Event()
        self._receipts, self._refunds, self._key_owners = [], {}, {}
        self._add_handlers(self.ff)

    # The outside world

    async def _act(self, task, name, order):
        """Perform a step, and return a receipt for it."""
        owner = task.execution_id, order["number"], name
        if self._key_owners.setdefault(task.step_key, owner) != owner:
            self.faults.append(f"{owner} has the step key of {self._key_owners[task.step_key]}")
        if name in self.broken:
            raise Fatal(f"cannot {name} for {order['address']}")
        self._receipts.append(order)
        return len(self._receipts) - 1

    async def _step(self, task, name, order):
        async def act():
            return await self._act(task, name, order)

        return await task.step(name, act)

    async def _first_step(self, task, name, order):
        receipt = await self._step(task, name, order)
        self.basis[task.execution_id] = self._receipts[receipt]
        await task.note(address=order["address"])
        return receipt

    def _refund(self, task, receipt, account, cents):
        if "refund" in self.broken:
            raise Fatal("cannot refund")
        charged = self._receipts[receipt]
        if (charged["account"], charged["cents"]) != (account, cents):
            self.faults.append(f"a refund of {cents} to {account} undoes the charge of {charged}")
        # A repetition under the same step key is one refund for the payment provider.
        if self._refunds.setdefault(receipt, task.step_key) != task.step_key:
            self.faults.append(f"the charge of {charged} is refunded twice")

    @contextmanager
    def _holding(self, task, lock):
        if task.lock != lock:
            self.faults.append(f"a run for {lock} holds the lock {task.lock}")
        if self.running[task.lock]:
            self.faults.append(f"two handlers run under the lock {task.lock}")
        self.running[task.lock].append(task.execution_id)
        try:
            yield
        finally:
            self.running[task.lock].remove(task.execution_id)

    # The handlers

    def _add_handlers(self, ff):
        @ff.handler
        async def report(task: Task, failure: Failure) -> None:
            await task.sleep(2)
            if "report" in self.broken:
                raise Fatal("cannot report")

        @ff.handler(lock=account_lock, on_failure=report)
        async def pay(task: Task, order: dict) -> str:
            async def refund(receipt, account, cents):
                self._refund(task, receipt, account, cents)

            with self._holding(task, account_lock(order)):
                receipt = await self._first_step(task, "charge", order)
                await task.on_rollback("refund", refund, receipt, order["account"], order["cents"])
                await self._step(task, "invoice", order)
                await task.sleep(10)
                await self._step(task, "ship", order)
                return order["address"]

        @ff.handler(lock=account_lock)
        async def deposit(task: Task, order: dict) -> None:
            with self._holding(task, account_lock(order)):
                entries = await task.state(list) or []
                await self._first_step(task, "book", order)
                await task.sleep(10)
                await self._step(task, "confirm", order)
                await task.set_state([*entries, [order["account"], order["cents"]]])

        @ff.handler(lock=account_lock, on_failure=report)
        async def deposit_late(task: Task, order: dict) -> None:
            with self._holding(task, account_lock(order)):
                await self._first_step(task, "book", order)
                await task.sleep(10)
                await self._step(task, "confirm", order)
                entries = await task.state(list) or []
                await task.set_state([*entries, [order["account"], order["cents"]]])

        @ff.handler
        async def basket(task: Task, order: dict) -> None:
            await self._first_step(task, "open", order)
            number, item = order["number"], (pay, deposit, deposit_late)[order["number"] % 3]
            items = [order | {"cents": order["cents"] + extra} for extra in range(1 + number // 3 % 3)]
            await task.map(item, items, concurrency=(1, None)[number % 2], return_exceptions=number % 5 < 2)
            await self._step(task, "close", order)

        @ff.handler
        async def wholesale(task: Task, order: dict) -> None:
            await self._first_step(task, "open", order)
            await task.call((basket, pay, deposit)[order["number"] % 3], order)
            await self._step(task, "close", order)

        @ff.handler(lock="letters", overlap=Batch(3, within=15), on_failure=report)
        async def letters(task: Task, orders: list[dict]) -> None:
            with self._holding(task, "letters"):
                await self._step(task, "print", orders[0])

        @ff.handler(lock=lambda order: f"ledger/{order['account']}")
        async def rewrite(task: Task, order: dict) -> None:
            """Ignore cancellations until ``may_stop`` is set, as a thread would."""
            with self._holding(task, f"ledger/{order['account']}"):
                self.has_begun.set()
                while not self.may_stop.is_set():
                    with suppress(asyncio.CancelledError):
                        await self.may_stop.wait()
