"""``flowfabric ask`` and ``flowfabric note``."""

import pytest

from flowfabric import SyncTask, sync
from flowfabric.testing import simulate


@pytest.mark.slow
def test_ask_and_note_print_the_value_or_say_why_there_is_none(shell):
    ff = sync.FlowFabric()

    @ff.handler
    def desk(task: SyncTask):
        got = task.wait_for_signal("echo")
        task.reply(got, [got.payload])
        task.note(link="/pay")
        task.decline(task.wait_for_signal("echo"), "closed")

    with simulate(ff, url=shell.url) as sim:
        shell.url, run_id = sim.url, ff.submit(desk).execution_id
        first, second = (("ask", run_id, "echo", "--payload", "7", "--idempotency-key", key) for key in "12")
        for words in (first, second):
            assert shell.run(*words, "--timeout", "1ms") == (4, "")
        sim.advance(1)
        assert (shell.out(*first), shell.json(*first)["value"]) == ("[7]", [7])
        assert shell.out("note", run_id, "link") == '"/pay"'
        for words, cause in ((second, "closed"), (first[:3], "request_unanswered")):
            assert shell.run(*words) == (1, "")
            assert cause in shell.err
