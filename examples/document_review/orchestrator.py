"""The scenario: submit the documents, play the reviewer, kill a worker and check the outcome."""

from __future__ import annotations

import argparse
import asyncio
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec

from examples.document_review.app import REVIEWER, Document, Letter, Review
from examples.document_review.report import Facts, Outcome, print_report
from examples.document_review.witness import read_witness
from examples.document_review.workers import ROOT, Accident, WorkerProcesses
from flowfabric import FlowFabric, errors
from flowfabric.audit import audit
from flowfabric.contracts import ReadJournalArgs

if TYPE_CHECKING:
    from flowfabric import Run

WORKERS: Final = 2
DOCUMENTS_MAX: Final = 12
NAME_CHARS: Final = 34
PATIENCE_S: Final = 90
LOOK_S: Final = 0.02
LETTERS_BEFORE_ACCIDENT: Final = 2
REJECTED: Final = "LICENSE"
"""The document that the reviewer rejects."""
STEP_OF_ACCIDENT: Final = "study"


def main(argv: list[str] | None = None) -> int:
    """Run the example, and return 0 only if every check passed."""
    parser = argparse.ArgumentParser(description="Review the documents of this repository.")
    parser.add_argument("--keep", action="store_true", help="keep the folder with database, records and logs")
    arguments = parser.parse_args(argv)
    folder = Path(tempfile.mkdtemp(prefix="flowfabric-review-"))
    os.environ["REVIEW_FOLDER"] = str(folder)
    for name in ("inbox", "records"):
        (folder / name).mkdir()
    try:
        passed = asyncio.run(run_example(folder))
        if passed and sys.stdin.isatty() and sys.stdout.isatty():
            print("\nThe documents are still in the store. Look at them in a browser:")
            serve_page(folder)
    finally:
        if arguments.keep:
            print(f"\nkept: {folder}")
        else:
            shutil.rmtree(folder, ignore_errors=True)
    return 0 if passed else 1


def serve_page(folder: Path) -> None:
    """Run ``flowfabric dev`` on the example's store until the user presses Ctrl-C."""
    command = [sys.executable, "-m", "flowfabric", "dev", "examples.document_review.app:ff"]
    with subprocess.Popen([*command, "--url", store_url(folder)], cwd=ROOT) as dev:
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # the terminal also sends Ctrl-C to the child
        dev.wait()


def store_url(folder: Path) -> str:
    """Return the URL of the SQLite file that all processes of the example share."""
    return f"sqlite:///{folder / 'review.db'}"


def find_documents() -> list[Document]:
    """Return the repository's text files, and its largest modules if there are too few."""
    texts = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/**/*.md")])
    modules = sorted((ROOT / "src").rglob("*.py"), key=lambda path: (-path.stat().st_size, path))
    paths = [ROOT / REJECTED, *texts, *modules][:DOCUMENTS_MAX]
    return [Document(name=path.relative_to(ROOT).as_posix(), path=str(path)) for path in paths]


async def run_example(folder: Path) -> bool:
    """Run the scenario, print the report, and return whether every check passed."""
    url = store_url(folder)
    ff = FlowFabric(url, namespace="demo")
    os.environ["FF_NAMESPACE"] = "demo"
    await ff.start(scanners=False)
    try:
        with WorkerProcesses(folder, url, WORKERS) as workers:
            story = Story(folder, ff, workers)
            try:
                async with asyncio.timeout(PATIENCE_S):
                    facts = await story.play()
            except (TimeoutError, RuntimeError) as error:
                print(f"\nthe example broke: {type(error).__name__}: {error}", file=sys.stderr)
                for number, log in workers.logs():
                    print(f"--- worker {number}\n{log[-3000:]}", file=sys.stderr)
                return False
    finally:
        await ff.stop()
    return print_report(facts)


class Story:
    """The scenario, and the observations that the report needs."""

    def __init__(self, folder: Path, ff: FlowFabric, workers: WorkerProcesses) -> None:
        self._folder = folder
        self._ff = ff
        self._workers = workers
        self._began = time.monotonic()
        self._runs: dict[str, Run[Review]] = {}
        self._verdicts: dict[str, str] = {}
        self._seconds: dict[str, float] = {}
        self._frames: dict[str, int] = {}
        self._enough_letters = asyncio.Event()
        self._accident: Accident | None = None
        self._strangers_refused = 0

    async def play(self) -> Facts:
        """Submit the documents and wait for all results."""
        documents = find_documents()
        self._say("", f"{len(documents)} documents, {WORKERS} workers, one SQLite file")
        for document in documents:
            run = await self._ff.submit("review", document, lane="documents")
            self._runs[document.name] = self._ff.run(run.execution_id, result_type=Review)
        followers = [asyncio.create_task(self._follow(name)) for name in self._runs]
        others = [asyncio.create_task(self._answer_letters()), asyncio.create_task(self._cause_accident())]
        guard = asyncio.create_task(self._watch_workers())
        try:
            await _all_or_first_failure([*followers, *others], guard)
        finally:
            for task in (*followers, *others, guard):
                task.cancel()
        return await self._gather_facts()

    async def _follow(self, name: str) -> None:
        """Print a document's frames and its result."""
        self._frames[name] = 0
        async for frame in self._runs[name].stream():
            self._frames[name] += 1
            if frame.fields.get("frame_type") == "step":
                step = msgspec.json.decode(frame.payload)
                self._say(name, f"{step['step']:<6} {step['found']}")
        result = await self._runs[name].result()
        self._seconds[name] = time.monotonic() - self._began
        self._say(name, f"done   {result.verdict} by {result.reviewer}")

    async def _answer_letters(self) -> None:
        """Play the reviewer, and answer every letter once."""
        while len(self._verdicts) < len(self._runs):
            for path in sorted((self._folder / "inbox").glob("*.json")):
                letter = msgspec.json.decode(path.read_bytes(), type=Letter)
                if letter.document not in self._verdicts and await self._is_suspended(letter):
                    await self._answer(letter)
            await asyncio.sleep(LOOK_S)

    async def _is_suspended(self, letter: Letter) -> bool:
        return await self._runs[letter.document].state() == "suspended"

    async def _answer(self, letter: Letter) -> None:
        run = self._ff.run(letter.execution_id)
        if not self._verdicts:
            await self._answer_as_stranger(letter)
        if letter.document == REJECTED:
            await run.refuse(by=REVIEWER, comment="not ours to change")
            self._verdicts[letter.document] = "rejected"
        else:
            await run.approve(by=REVIEWER, comment=f"{len(letter.study.headings)} headings")
            self._verdicts[letter.document] = "approved"
        if len(self._verdicts) >= LETTERS_BEFORE_ACCIDENT:
            self._enough_letters.set()

    async def _answer_as_stranger(self, letter: Letter) -> None:
        try:
            await self._ff.run(letter.execution_id).approve(by="mallory")
        except errors.Unauthorized as refusal:
            self._strangers_refused += await self._is_suspended(letter)
            self._say(letter.document, f"Mallory's answer refused ({refusal.code}); the document still waits")

    async def _cause_accident(self) -> None:
        self._accident = await self._workers.kill_one_in_step(STEP_OF_ACCIDENT, self._enough_letters)
        number = self._workers.number(self._accident.pid)
        self._say(
            self._name_of(self._accident.during.execution_id), f"KILLED worker {number} inside this step"
        )

    async def _watch_workers(self) -> None:
        while True:
            self._workers.require_alive(but=None if self._accident is None else self._accident.pid)
            await asyncio.sleep(0.2)

    def _name_of(self, execution_id: str) -> str:
        return next(name for name, run in self._runs.items() if run.execution_id == execution_id)

    async def _gather_facts(self) -> Facts:
        """Collect the outcomes from the store and from the witness file."""
        exit_codes = await self._workers.stop()
        assert self._accident is not None
        return Facts(
            outcomes=tuple([await self._outcome_of(name) for name in self._runs]),
            testimonies=tuple(read_witness(self._folder / "witness")),
            accident=self._accident,
            exit_codes=dict(zip(self._workers.pids, exit_codes, strict=True)),
            strangers_refused=self._strangers_refused,
            records=len(list((self._folder / "records").glob("*.review.md"))),
            audit=await audit(self._ff.engine, namespace=self._ff.namespace),
            seconds=time.monotonic() - self._began,
        )

    async def _outcome_of(self, name: str) -> Outcome:
        run = self._runs[name]
        view = await run.view()
        journal = await self._ff.engine.execute(ReadJournalArgs(execution_id=run.execution_id))
        return Outcome(
            document=name,
            execution_id=run.execution_id,
            expected=self._verdicts[name],
            review=await run.result(timeout=1),
            attempts=view.total_attempt_count,
            frames=self._frames[name],
            journal=journal.entries,
            seconds=self._seconds[name],
        )

    def _say(self, name: str, text: str) -> None:
        shown = name if len(name) <= NAME_CHARS else "…" + name[1 - NAME_CHARS :]
        print(f"{time.monotonic() - self._began:6.2f}s  {shown:<{NAME_CHARS}}  {text}".rstrip(), flush=True)


async def _all_or_first_failure(tasks: list[asyncio.Task[None]], guard: asyncio.Task[Any]) -> None:
    """Wait for all tasks, and raise as soon as a task or the guard fails."""
    together = asyncio.gather(*tasks)
    await asyncio.wait([together, guard], return_when=asyncio.FIRST_COMPLETED)
    if guard.done():
        together.cancel()
        await guard
    await together
