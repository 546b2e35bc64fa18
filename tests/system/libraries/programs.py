"""Steps that need no server: subprocesses, and validation with Pydantic. Each books in a file."""

import asyncio
import atexit
import shutil
import subprocess
import tempfile
import time
from functools import cache
from pathlib import Path

import pydantic

from tests.system.libraries.cases import Case, Receipt, delay_s


@cache
def folder():
    made = Path(tempfile.mkdtemp(prefix="flowfabric-bookings-"))
    atexit.register(shutil.rmtree, made)
    return made


def lines(key):
    return len((folder() / key).read_text().splitlines())


def command(key, refused):
    script = "echo no funds >&2; exit 3" if refused else 'sleep "$1"; echo booked >> "$2"; printf %s "$0"'
    return ["sh", "-c", script, key, str(delay_s(key)), str(folder() / key)]


def with_subprocess(key: str, refused: bool) -> Receipt:
    return Receipt.of(subprocess.run(command(key, refused), capture_output=True, check=True).stdout.decode())


async def with_async_subprocess(key: str, refused: bool) -> Receipt:
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    process = await asyncio.create_subprocess_exec(*command(key, refused), **pipes)
    output, problem = await process.communicate()
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, command(key, refused), output, problem)
    return Receipt.of(output.decode())


def with_pydantic(key: str, refused: bool) -> Receipt:
    time.sleep(delay_s(key))
    receipt = Receipt.model_validate(
        {"key": key, "amount": "much" if refused else "1.10", "day": "2027-01-04"}
    )
    with (folder() / key).open("a") as file:
        file.write("booked\n")
    return receipt


def read_exit(error):
    return error.returncode, error.stderr, error.cmd[0]


def read_errors(error):
    return [(line["type"], line["loc"], line["input"]) for line in error.errors()]


EXIT = (3, b"no funds\n", "sh")

CASES = [
    Case(with_subprocess, subprocess.CalledProcessError, read_exit, EXIT, lines, folder),
    Case(with_async_subprocess, subprocess.CalledProcessError, read_exit, EXIT, lines, folder),
    Case(
        with_pydantic,
        pydantic.ValidationError,
        read_errors,
        [("decimal_parsing", ("amount",), "much")],
        lines,
        folder,
    ),
]
