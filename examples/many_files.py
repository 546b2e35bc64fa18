"""200 files in, one report out. Three files are broken, and the report names them."""

import asyncio
import logging
import tempfile
from pathlib import Path

from flowfabric import Fatal, FlowFabric, Task, step

ff = FlowFabric()


@step
def list_files(folder: str) -> list[str]:  # a step, because the folder may change
    return sorted(str(path) for path in Path(folder).iterdir())


@ff.handler(retries=2)
def count_words(path: str) -> int:
    try:
        return len(Path(path).read_text(encoding="utf-8").split())
    except UnicodeDecodeError as error:
        raise Fatal("not a text file") from error  # a retry would not help


@ff.handler
async def word_report(task: Task, folder: str) -> str:
    paths = await task.step(list_files, folder)  # runs the sync step in a thread
    results = await task.map(count_words, paths, concurrency=20, return_exceptions=True)
    counts = [result for result in results if isinstance(result, int)]
    broken = [
        Path(path).name for path, count in zip(paths, results, strict=True) if not isinstance(count, int)
    ]
    return f"{sum(counts)} words in {len(counts)} files; broken: {', '.join(broken)}"


async def main(folder: str) -> None:
    async with ff, ff.worker():
        run = await ff.submit(word_report, folder)
        print(await run.result())


if __name__ == "__main__":
    logging.disable(logging.ERROR)  # the three failures are intended
    with tempfile.TemporaryDirectory() as inbox:
        for number in range(200):
            Path(inbox, f"{number:03}.txt").write_bytes(b"\xff" if number in (13, 77, 150) else b"word " * 10)
        asyncio.run(main(inbox))
