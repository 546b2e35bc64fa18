"""The rig of the benchmarks: its marks, relay and rounds, and the end of its processes."""

import argparse
import os
import socket
import subprocess
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest

from bench import rounds
from bench.rig import ROOT, InvalidRun, StoreSetup, open_rig, processes_s
from bench.rounds import Variant, add_options, compare
from bench.scene import descendants, fresh_sqlite, processor_s
from bench.systems.marks import _RECORD, Mark, Marks
from bench.workflows import require_each_once

SQLITE = StoreSetup("sqlite")


@pytest.mark.posix("opening a temporary file twice")
def test_a_mark_is_read_only_once_it_is_whole() -> None:
    record = _RECORD.pack(b"nap", 7, 1.5)
    with tempfile.NamedTemporaryFile(buffering=0) as file, Path(file.name).open("ab", buffering=0) as writer:
        marks = Marks(file)
        writer.write(record + record[:5])
        assert marks.read("nap") == [Mark(7, 1.5)]
        writer.write(record[5:])
        assert (marks.read("nap"), marks.read("turn")) == ([Mark(7, 1.5)] * 2, [])


@pytest.mark.parametrize("values", [[0, 1], [0, 1, 1], [0, 1, 2, 2]])
def test_lost_or_repeated_work_invalidates_a_run(values) -> None:
    with pytest.raises(InvalidRun, match="lost or repeated"):
        require_each_once([Mark(value, 0) for value in values], 3)


@pytest.mark.slow
@pytest.mark.parametrize("foreign_s", [0, 10**6])
def test_variants_take_turns_and_a_busy_machine_brings_a_warning(foreign_s, monkeypatch, capsys) -> None:
    sizes, figures, readings = [], iter([1, 10, 9, 20, 2, 90]), iter([0, foreign_s] * 6)
    monkeypatch.setattr(rounds, "_foreign_s", lambda: next(readings))

    def workload(rig, size, seconds):
        sizes.append(size)
        return {"ms": next(figures)}

    variants = {"many": Variant("none", 8), "one": Variant("none", 1)}
    assert compare("x", workload, SQLITE, variants, rounds=3, seconds=1) == {
        "many": {"ms": 2},
        "one": {"ms": 20},
    }
    assert sizes == [8, 1] * 3
    assert ("warning: other processes" in capsys.readouterr().out) == bool(foreign_s)


def test_a_baseline_without_the_package_is_refused(tmp_path, capsys) -> None:
    parser = argparse.ArgumentParser()
    add_options(parser)
    with pytest.raises(SystemExit):
        parser.parse_args(["--baseline", str(tmp_path)])
    assert "does not contain the package" in capsys.readouterr().err


@pytest.mark.subprocess
@pytest.mark.slow
def test_a_broken_baseline_fails_the_run_and_leaves_no_process(tmp_path, capfd) -> None:
    (tmp_path / "flowfabric").mkdir()
    (tmp_path / "flowfabric/__init__.py").write_text("raise ValueError('the baseline was imported')")
    before = descendants(os.getpid())
    with (
        pytest.raises(InvalidRun, match="ended with 1"),
        open_rig("flowfabric", SQLITE, str(tmp_path)) as rig,
    ):
        rig.start_processes(2)
    assert "the baseline was imported" in capfd.readouterr().err
    assert descendants(os.getpid()) <= before


@pytest.mark.subprocess
@pytest.mark.slow
def test_a_process_ends_in_the_middle_of_an_order_when_its_parent_has_gone() -> None:
    with fresh_sqlite() as url:
        command = [sys.executable, "-m", "bench.systems", "workflows.flowfabric", url, os.devnull]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=ROOT) as process:
            process.stdin.write(b'["prepare_worker", 1, 1]\n["work"]\n')
            process.stdin.flush()
            assert [process.stdout.readline() for _ in range(2)] == [b'"Defaults."\n', b"null\n"]
            process.stdin.close()  # as the kernel does for a parent that was killed
            assert process.wait() == 0


@pytest.mark.subprocess
@pytest.mark.server
@pytest.mark.slow
def test_the_relay_passes_data_and_the_end_of_a_connection_both_ways() -> None:
    with open_rig("none", StoreSetup("valkey", is_remote=True)) as rig:
        port = int(rig.url.partition("/0?")[0].rpartition(":")[2])
        with (
            socket.create_connection(("127.0.0.1", port)) as connection,
            connection.makefile("rb") as replies,
        ):
            connection.sendall(b"PING\r\nQUIT\r\n")
            assert replies.read() == b"+PONG\r\n+OK\r\n"


@pytest.mark.posix("/proc")
def test_the_processor_time_of_a_process_that_has_ended_is_none() -> None:
    assert processor_s(os.getpid()) > 0
    assert processor_s(2**30) == 0


@pytest.mark.subprocess
@pytest.mark.slow
def test_the_processor_time_of_a_worker_includes_its_running_pool() -> None:
    worker = SimpleNamespace(pid=os.getpid())
    busy = "import time\nwhile time.process_time() < 0.3: pass\nprint(flush=True)\ninput()"
    before = processes_s([worker])
    with subprocess.Popen(
        [sys.executable, "-c", busy], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as pool:
        pool.stdout.readline()
        spent = processes_s([worker]) - before
        pool.communicate(b"\n")
    assert spent > 0.25


@pytest.mark.subprocess
@pytest.mark.slow
def test_the_processor_time_of_a_worker_includes_the_processes_that_its_template_has_reaped() -> None:
    worker = SimpleNamespace(pid=os.getpid())
    busy = "import time\nwhile time.process_time() < 0.3: pass"
    command = ["sh", "-c", '"$@"; echo; read line', "sh", sys.executable, "-c", busy]
    before = processes_s([worker])
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as template:
        template.stdout.readline()
        spent = processes_s([worker]) - before
        template.communicate(b"\n")
    assert spent > 0.25


@pytest.mark.subprocess
@pytest.mark.slow
def test_the_pool_of_a_killed_process_is_not_taken_for_a_disturbance() -> None:
    with open_rig("tasks.plain_flowfabric", SQLITE) as rig:
        [worker] = rig.start_processes(1)
        worker.order("prepare", "prefork", 1)
        worker.order("fill", 1)
        worker.order("background", "work")
        rig.wait_for("job", 1)
        pool_s = sum(map(processor_s, descendants(worker.pid)))
    assert rig.orphans_s >= pool_s > 0
