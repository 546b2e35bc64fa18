"""Submits files of payments to the pipeline, and saves each statement beside its file."""

import asyncio
import sys
from pathlib import Path

from pipeline import ff, statement

from flowfabric import RunFailed


async def main(paths: list[Path]) -> int:
    failures = 0
    async with ff:
        runs = {}
        for path in paths:
            payments = await asyncio.to_thread(path.read_bytes)
            runs[path] = await ff.submit(statement, payments, idempotency_key=path.name)
        for path, run in runs.items():
            target = path.with_suffix(".statement.csv")
            try:
                await asyncio.to_thread(target.write_bytes, await run.result())
                print(f"Saved {target}")
            except RunFailed as error:
                failures += 1
                print(f"No statement for {path}: {error}")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(asyncio.run(main([Path(name) for name in sys.argv[1:]])))
