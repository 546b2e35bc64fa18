"""The walk-through of large encrypted files, against an S3 server on loopback."""

import base64
import os
import threading
from types import SimpleNamespace

import pytest
from moto.server import DomainDispatcherApplication, create_backend_app
from werkzeug.serving import make_server

from tests.project.examples.terminal import PATIENCE_S, Terminal

pytestmark = [pytest.mark.server, pytest.mark.subprocess, pytest.mark.slow, pytest.mark.realtime]

SECRET = b"@example.com"
# Base64 has three spellings of a text, depending on its offset.
SPELLINGS = [SECRET, *(base64.b64encode(SECRET[offset : offset + 9]) for offset in range(3))]


@pytest.fixture
def s3():
    """Moto, except that the third upload of a blob stalls until the test is over."""
    moto = DomainDispatcherApplication(create_backend_app)
    uploads, is_stalled, is_over = [], threading.Event(), threading.Event()

    def app(environ, start_response):
        if environ["REQUEST_METHOD"] == "PUT" and int(environ.get("CONTENT_LENGTH") or 0) > 256 * 1024:
            uploads.append(environ["PATH_INFO"])
            if len(uploads) == 3:
                is_stalled.set()
                is_over.wait()
                start_response("503 Service Unavailable", [])
                return []
        return moto(environ, start_response)

    server = make_server("127.0.0.1", 0, app, threaded=True)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    yield SimpleNamespace(port=server.server_port, is_stalled=is_stalled)
    is_over.set()
    server.shutdown()
    thread.join()


@pytest.fixture
def terminal(tmp_path, s3):
    """Nothing of the machine's own AWS configuration is used."""
    variables = {
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
    }
    with Terminal("large_files", tmp_path, {5000: s3.port}, **variables) as terminal:
        for name in ("AWS_ENDPOINT_URL", "PIPELINE_BLOBS", "PIPELINE_KEY"):
            terminal.export(f"export {name}")
        terminal.run("mkdir('payments')")
        yield terminal


def expected_statement():
    for customer in range(1_000):
        balance = 0
        for number in range(customer, 100_000, 1_000):
            balance += (cents := 100 + number % 7)
            yield f"payment-{number},customer-{customer:03}@example.com,{cents},{balance}"


def test_the_pipeline_continues_after_a_killed_worker_and_stores_no_plain_text(terminal, s3):
    folder = terminal.folder
    terminal.run("python sample.py")
    first, submitter = terminal.start("flowfabric worker"), terminal.start("python submit.py")
    assert s3.is_stalled.wait(PATIENCE_S)  # The uploads are the input, then the result of each step.
    terminal.kill(first)
    second = terminal.start("flowfabric worker")
    assert terminal.finish(submitter) == "Saved january.statement.csv\n"
    assert (folder / "january.statement.csv").read_text().splitlines() == list(expected_statement())
    assert [terminal.output(worker).count("Cleaning") for worker in (first, second)] == [1, 0]
    assert [terminal.output(worker).count("Adding balances") for worker in (first, second)] == [1, 1]

    (folder / "small.csv").write_text("1,ada@example.com,5\n")
    (folder / "broken.csv").write_text("1,ada@example.com,5\n2,7,bob@example.com\n")
    printed = terminal.run("python submit.py", "small.csv", "broken.csv", exit_code=1)
    assert "the row after 1 valid payments is invalid" in printed
    assert (folder / "small.statement.csv").read_text() == "1,ada@example.com,5,5\n"
    assert terminal.output(second).count("Cleaning") == 2  # January's run was found, not repeated.
    terminal.kill(second)
    terminal.debug_all("pipeline:ff")
    terminal.run("sweep-blobs")

    download = "import s3fs; s3fs.S3FileSystem().get('payments', 'bucket', recursive=True)"
    terminal.finish(terminal.spawn(f'exec python -c "{download}"'))
    blobs = [path.read_bytes() for path in (folder / "bucket").rglob("*") if path.is_file()]
    store = b"".join(path.read_bytes() for path in folder.glob("flowfabric.db*"))
    assert sum(len(blob) > 4_000_000 for blob in blobs) >= 4
    assert b"january.csv" in store  # A search does find what is not encrypted.
    assert [text for text in SPELLINGS if any(text in stored for stored in (store, *blobs))] == []
