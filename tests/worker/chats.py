"""A conversation handler in each style that the worker's cache supports."""

import itertools

import pytest

from flowfabric import SyncTask, Task

STYLES = pytest.mark.parametrize("style", ["resident", "re-run", "sync"])


def chat_on(ff, style, heard):
    """Register a conversation whose replies are numbered, and which reports the replies that it has seen."""
    numbers = itertools.count()

    def reply(word):
        return f"{word}{next(numbers)}"

    async def in_loop(task: Task) -> None:
        replies = []
        while True:
            replies.append(await task.step("reply", reply, (await task.wait_for_signal("say")).payload))
            heard[:] = replies

    def in_thread(task: SyncTask) -> None:
        replies = []
        while True:
            replies.append(task.step("reply", reply, task.wait_for_signal("say").payload))
            heard[:] = replies

    return ff.handler(in_thread if style == "sync" else in_loop, name="chat", resident=style == "resident")
