import pytest

from bench import calls, locks, offload, page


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
