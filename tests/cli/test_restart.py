"""A worker restarts its process only if that runs the same command again."""

from flowfabric.cli.restart import restart_obstacle


def test_a_program_that_calls_the_worker_itself_is_not_restarted(monkeypatch):
    def obstacle(*words):
        monkeypatch.setattr("sys.argv", list(words))
        monkeypatch.setattr("sys.orig_argv", ["python", *words])
        return restart_obstacle("worker")

    assert obstacle("flowfabric", "worker", "app:ff") is None
    assert obstacle("deploy.py", "--all") == obstacle("-", "worker") == "it runs inside another program"
    monkeypatch.setattr("sys.executable", "")
    assert obstacle("flowfabric", "worker") == "this interpreter cannot be restarted"
