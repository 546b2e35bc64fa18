import pytest

from bench import (
    calls,
    core,
    flows,
    latency,
    locks,
    offload,
    page,
    records,
    server,
    steps,
    tenants,
    throughput,
    tokens,
)


@pytest.mark.slow
@pytest.mark.realtime
@pytest.mark.parametrize(
    ("benchmark_module", "sizes"),
    [
        (core, {"commands": 20}),
        (throughput, {"executions": 160}),
        (latency, {"rounds": 3}),
        (steps, {"steps": 3}),
        (records, {}),
        (tenants, {"bursts": (10,)}),
        pytest.param(tokens, {"tokens": 3, "rounds": 1}, marks=pytest.mark.library),
        (flows, {"flows": 2, "parents": 3}),
        pytest.param(server, {"single": 32, "many": 2}, marks=pytest.mark.subprocess),
    ],
    ids=lambda value: getattr(value, "__name__", "small"),
)
async def test_a_benchmark_runs_at_a_small_size(tmp_path, benchmark_module, sizes):
    figures = await benchmark_module.measure(f"sqlite:///{tmp_path}/bench.db", **sizes)
    assert figures[0].value > 0


@pytest.mark.slow
@pytest.mark.realtime
async def test_the_benchmark_of_locks_does_its_work(tmp_path):
    figures = await locks.measure(f"sqlite:///{tmp_path}/bench.db", keys=3, requests=locks.SAMPLE)
    assert [figure.value > 0 for figure in figures] == [True] * 4


@pytest.mark.subprocess
@pytest.mark.slow
@pytest.mark.realtime
async def test_the_benchmark_of_large_values_does_its_work(tmp_path):
    figures = await offload.measure(f"sqlite:///{tmp_path}/bench.db", size=2 * offload.MIB)
    assert [figure.value > 0 for figure in figures] == [True] * 4


@pytest.mark.subprocess
@pytest.mark.slow
@pytest.mark.realtime
async def test_the_benchmark_of_pages_does_its_work_and_can_reuse_its_store(tmp_path, monkeypatch, capsys):
    url = f"sqlite:///{tmp_path}/bench.db"
    figures = await page.measure(url, count=page.BATCH, samples=1)
    assert [figure.value > 0 for figure in figures] == [True] * (len(page.PATHS) + 1)
    monkeypatch.delattr(page, "fill")
    monkeypatch.setattr(page, "PATHS", ("/ui/flows",))
    await page.main(url)
    assert capsys.readouterr().out.startswith("/ui/flows ")


@pytest.mark.subprocess
@pytest.mark.slow
async def test_the_count_of_calls_does_its_work():
    job, step = await calls.measure("", jobs=400)
    assert 100 < step.value < job.value


@pytest.mark.library
@pytest.mark.slow
@pytest.mark.realtime
async def test_the_benchmark_of_loops_does_its_work(monkeypatch):
    from bench import loops

    monkeypatch.setattr(loops, "SAMPLES", 1)
    assert [one.value > 0 for one in await loops.measure("sqlite:///unused.db", scale=0.02)] == [True] * 7
