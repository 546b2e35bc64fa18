"""The retry of a loop that collects its errors makes each item's calls once."""

import pytest

from flowfabric import Task
from tests.task.matching.retries.programs import (
    ITEMS,
    Errors,
    Invoice,
    act,
    cases,
    clock,
    crash_once,
    loop,
    mark,
    once_each,
    send,
    work,
    world,
)


class Row:
    def __init__(self, item):
        self.item = item

    def send(self):
        work(self.item)


@pytest.mark.parametrize("failed", "dabe")
@cases(
    ("make", "step", "key"), {"invoices": (Invoice, send, lambda one: one.id), "strings": (str, work, str)}
)
async def test_each_item_is_marked_once_whichever_has_failed(finish, did, *, make, step, key, failed):
    async def job(task: Task):
        await loop(task, lambda item: task.step("mark", mark, key(item)), map(make, ITEMS), step)

    await finish(job, f"work {failed}")
    assert sorted(did) == once_each("work", "mark")


async def test_a_step_that_only_some_items_need_runs_once_for_them(finish, did):
    async def job(task: Task):
        async def mark_large(invoice):
            if invoice.id in "be":
                await task.step("mark", mark, invoice.id)

        await loop(task, mark_large, map(Invoice, ITEMS), send)

    await finish(job, "work b")
    assert sorted(did) == ["mark b", "mark e", *once_each("work")]


async def test_a_second_loop_adds_only_the_item_that_had_failed(finish, did):
    async def job(task: Task):
        sent = []
        with Errors() as errors:
            for invoice in map(Invoice, ITEMS):
                with errors.collect():
                    await task.step("work", send, invoice)
                    sent.append(invoice)
            for invoice in sent:
                await task.step("mark", mark, invoice.id)

    await finish(job, "work b")
    assert sorted(did) == once_each("work", "mark")


def fetch(item):
    act(f"fetch {item}")
    return {"id": item}


def store(row, *_details):
    act(f"store {row['id']}")


@pytest.mark.slow
@pytest.mark.parametrize("outages", [("store a", "fetch c"), ("fetch a", "store c")], ids=", ".join)
@cases(
    "call",
    {
        "argument": lambda row: (store, row),
        "closure": lambda row: (lambda: store(row),),
        "with a time": lambda row: (store, row, clock()),
    },
)
async def test_items_may_fail_at_different_stages(finish, did, call, outages):
    async def job(task: Task):
        with Errors() as errors:
            for item in ITEMS:
                with errors.collect():
                    row = await task.step("fetch", fetch, item)
                    await task.step("store", *call(row))

    await finish(job, *outages)
    assert sorted(did) == once_each("fetch", "store")


@pytest.mark.parametrize("version", [None, 1])
@cases(
    ("make", "call"),
    {
        "closure": (Invoice, lambda invoice: (lambda: send(invoice),)),
        "argument": (str, lambda item: (work, item)),
        "method": (Row, lambda row: (row.send,)),
        "default": (lambda item: {"id": item}, lambda row: (lambda row=row: work(row["id"]),)),
        "with a time": (str, lambda item: (work, item, clock())),
    },
)
async def test_a_nested_loop_makes_the_calls_that_a_failure_has_skipped(finish, did, make, call, version):
    async def job(task: Task):
        with Errors() as errors:
            for account in ("ab", "cd", "e"):
                with errors.collect():
                    for item in map(make, account):
                        await task.step("work", *call(item))

    await finish(job, "work a", version=version)
    assert did == [f"work {item}" for item in "cdeab"]


async def test_a_failed_step_keeps_its_key_although_the_retry_makes_more_calls_before_it(finish, did):
    def charge(task, item):
        act(f"request {item}")
        if task.step_key not in world.did:
            act(task.step_key)
            work(item)
        act(f"response {item}")

    async def job(task: Task):
        with Errors() as errors:
            for account in ("ab", "cde"):
                with errors.collect():
                    for item in account:
                        await task.step("charge", charge, task, item)

    await finish(job, "request a", "response c")
    assert sorted(one for one in did if one.startswith("work")) == once_each("work")


@pytest.mark.slow
async def test_one_name_serves_every_status_of_every_item(finish, did):
    async def job(task: Task):
        with Errors() as errors:
            for item in ITEMS:
                await task.step("status", act, f"running {item}")
                try:
                    await task.step("work", work, item)
                except ConnectionError as error:
                    errors.append(error)
                    await task.step("status", act, f"failed {item}")
                else:
                    await task.step("status", act, f"done {item}")

    await finish(job, "work b", version=1)
    assert sorted(did) == sorted([*once_each("running", "work", "done"), "failed b"])


@pytest.mark.slow
@cases(
    ("make", "step", "key", "failed"),
    {"strings": (str, work, str, "b"), "invoices": (Invoice, send, lambda one: one.id, "d")},
)
async def test_each_item_is_compensated_once(finish, did, *, make, step, key, failed):
    async def job(task: Task):
        await loop(task, lambda item: task.on_rollback("undo", mark, key(item)), map(make, ITEMS), step)
        await task.step("end", act, "end")

    await finish(job, f"work {failed}", "end", retries=1, state="failed")
    assert sorted(did) == once_each("work", "mark")


@pytest.mark.slow
async def test_each_item_gets_one_child(ff, finish, did):
    @ff.handler
    async def child(item: str):
        mark(item)

    async def job(task: Task):
        await loop(task, lambda invoice: task.call(child, invoice.id), map(Invoice, ITEMS), send)

    await finish(job, "work d")
    assert sorted(did) == once_each("work", "mark")


@pytest.mark.slow
@cases(
    ("items", "failed", "resident"),
    {"short": (ITEMS, "d", False), "resident": (range(30), (3, 17, 17), True)},
)
async def test_a_loop_may_sleep_between_its_items(finish, did, items, failed, resident):
    async def job(task: Task):
        async def mark_and_pause(item):
            await task.step("mark", mark, item)
            await task.sleep(1)
            await task.note(last=item)

        await loop(task, mark_and_pause, items)

    await finish(job, *(f"work {item}" for item in failed), resident=resident)
    assert sorted(did) == once_each("work", "mark", items=items)


@pytest.mark.slow
async def test_a_crash_in_the_retry_repeats_no_item(finish, did):
    async def mark_or_crash(item):
        if item == "c":
            await crash_once()
        mark(item)

    async def job(task: Task):
        await loop(task, lambda item: task.step("mark", mark_or_crash, item))

    await finish(job, "work b", "work c")
    assert sorted(did) == once_each("work", "mark")


@pytest.mark.slow
async def test_a_retry_continues_the_handlers_own_retry_loop(finish, did):
    async def job(task: Task):
        for tries_left in (2, 1, 0):
            try:
                await task.step("job", act, "job")
                break
            except ConnectionError:
                if not tries_left:
                    raise
                await task.sleep(1)
        await task.step("after", act, "after")

    await finish(job, *["job"] * 4)
    assert did == ["job", "after"]


async def test_a_large_buffer_that_is_filled_for_each_item_names_that_item(finish, did):
    async def job(task: Task):
        buffer = []
        with Errors() as errors:
            for item in "abcd":
                buffer[:] = [item] * 2_000
                with errors.collect():
                    await task.step("work", work, item)
                    await task.step("insert", lambda rows: mark(rows[0]), buffer)

    await finish(job, "work b")
    assert sorted(did) == once_each("work", "mark", items="abcd")
