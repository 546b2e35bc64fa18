"""The app: one handler that reviews a document, waits for a person, and files the review.

Run it with ``flowfabric worker examples.document_review.app:ff`` in the repository's root.
``REVIEW_FOLDER`` names its working folder.
"""

from __future__ import annotations

import asyncio
import os
from datetime import timedelta
from pathlib import Path
from typing import Final

import msgspec

from examples.document_review import analysis
from examples.document_review.witness import witnessed
from flowfabric import FlowFabric, Task, step

FOLDER: Final = Path(os.environ.get("REVIEW_FOLDER", "review"))
REVIEWER: Final = "ada"
PACE_S: Final = 0.04
"""The simulated time for reading one section, so that there is progress to watch."""
STUDY_S_MAX: Final = 1.2
"""The maximum simulated time for reading a document."""

ff = FlowFabric()


class Document(msgspec.Struct, frozen=True):
    """A document to review."""

    name: str
    path: str


class Study(msgspec.Struct, frozen=True):
    """The analysis of a document."""

    headings: tuple[str, ...]
    key_sentences: tuple[str, ...]
    statistics: analysis.WordStatistics


class Letter(msgspec.Struct, frozen=True):
    """The reviewer's notification, with the analysis."""

    document: str
    execution_id: str
    study: Study


class Review(msgspec.Struct, frozen=True):
    """The result of a review."""

    document: str
    verdict: str
    reviewer: str
    words: int
    headings: int
    record: str | None = None


@ff.handler(lane="documents")
async def review(task: Task, document: Document) -> Review:
    """Study a document, ask a person, and file the review if the person approves."""
    text = await read(task, document)
    await task.progress(20, "read")
    findings = await study(task, text)
    await task.progress(60, "studied")
    await ask(task, document, findings)
    decision = await task.wait_for_approval(
        question=f"Approve {document.name}?", of=[REVIEWER], timeout=timedelta(days=2)
    )
    await task.progress(90, "decided")
    comment = decision.answers[0].payload.comment
    record = await file(task, document, findings, comment) if decision.approved else None
    return Review(
        document=document.name,
        verdict="approved" if decision.approved else "rejected",
        reviewer=decision.answers[0].by,
        words=findings.statistics.words,
        headings=len(findings.headings),
        record=record,
    )


@step
async def read(task: Task, document: Document) -> str:
    """Read the document's text."""
    with witnessed(FOLDER / "witness", task, "read"):
        text = await asyncio.to_thread(analysis.read_text, Path(document.path))
        await task.emit("step", {"step": "read", "found": f"{len(text)} characters"})
    return text


@step
async def study(task: Task, text: str) -> Study:
    """Analyse the text, and emit a frame for each section."""
    with witnessed(FOLDER / "witness", task, "study"):
        sections = analysis.sections(text)
        pause_s = min(PACE_S, STUDY_S_MAX / max(1, len(sections)))
        for section in sections:
            await task.emit("section", {"title": section.title, "words": section.words})
            await asyncio.sleep(pause_s)
        headings = tuple(section.title for section in sections if section.title)
        best = tuple(analysis.key_sentences(text))
        statistics = analysis.word_statistics(text)
        words = f"{statistics.words} words, most of all {', '.join(statistics.frequent[:3])}"
        await task.emit("step", {"step": "study", "found": f"{len(headings)} headings, {words}"})
    return Study(headings=headings, key_sentences=best, statistics=statistics)


@step
async def ask(task: Task, document: Document, findings: Study) -> str:
    """Write a letter with the analysis to the reviewer's inbox."""
    with witnessed(FOLDER / "witness", task, "ask"):
        letter = Letter(document.name, task.execution_id, findings)
        name = document.name.replace("/", "-") + ".json"
        await asyncio.to_thread(_write_whole, FOLDER / "inbox" / name, msgspec.json.encode(letter))
        await task.emit("step", {"step": "ask", "found": "waits for the reviewer"})
    return name


@step
async def file(task: Task, document: Document, findings: Study, comment: str) -> str:
    """Write the review into the folder of records."""
    with witnessed(FOLDER / "witness", task, "file"):
        lines = [f"# Review of {document.name}", "", f"Approved by {REVIEWER}.", comment, ""]
        lines += ["## Key sentences", "", *(f"- {sentence}" for sentence in findings.key_sentences)]
        path = FOLDER / "records" / (document.name.replace("/", "-") + ".review.md")
        await asyncio.to_thread(_write_whole, path, "\n".join(lines).encode() + b"\n")
        await task.emit("step", {"step": "file", "found": path.name})
    return path.name


def _write_whole(path: Path, data: bytes) -> None:
    """Write a file atomically, which is also safe if the step runs twice."""
    draft = path.with_suffix(f".{os.getpid()}.draft")
    descriptor = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    with os.fdopen(descriptor, "wb") as output:
        output.write(data)
    draft.replace(path)
