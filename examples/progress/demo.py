"""A long import with a progress bar in the browser. Reload the page or restart this program halfway."""

import asyncio
import os
from pathlib import Path
from typing import Annotated

import uvicorn
from fastapi import Depends, FastAPI, Request, Response
from fastapi.responses import FileResponse

from flowfabric import FlowFabric, FlowFabricError, Run, Task, step
from flowfabric.integrations.fastapi import error_response, event_stream, find_run, lifespan

ff = FlowFabric()
app = FastAPI(lifespan=lifespan(ff, worker=True, drain_timeout_s=1))
app.add_exception_handler(FlowFabricError, error_response)


@app.post("/imports")
async def start_import(rows: int = 50_000) -> str:
    run = await ff.submit(import_rows, rows)
    return run.execution_id


@app.get("/imports/{execution_id}/events")
async def events(request: Request, run: Annotated[Run, Depends(find_run(ff))]) -> Response:
    return event_stream(request, run)


@app.get("/")
async def page() -> Response:
    return FileResponse(Path(__file__).with_name("index.html"))


@step
async def load(task: Task, end: int, rows: int) -> None:
    await asyncio.sleep(0.3)  # insert a thousand rows here
    # Inside the step, so that the bar does not start over after a restart.
    await task.progress(100 * end // rows, f"{end} of {rows} rows")


@ff.handler
async def import_rows(task: Task, rows: int) -> None:
    for start in range(0, rows, 1_000):
        await load(task, min(start + 1_000, rows), rows)


if __name__ == "__main__":
    # Without the timeout, open event streams would keep the server from stopping.
    uvicorn.run(app, port=int(os.environ.get("PORT", "8000")), timeout_graceful_shutdown=1)
