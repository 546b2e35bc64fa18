"""The Celery shop works as its README says."""

import os
import shutil
import socket
import subprocess
import sys
import textwrap
from contextlib import ExitStack

import httpx
import psycopg
import pytest

from tests.project.docs.pages import blocks
from tests.project.tree import ROOT
from tests.support import postgres
from tests.support.polling import block_until

SHOP = ROOT / "examples" / "celery_shop"

pytestmark = [pytest.mark.slow, pytest.mark.realtime, pytest.mark.subprocess, pytest.mark.server]


@pytest.fixture
def database(tmp_path, monkeypatch):
    """A connection to the database of a copy of the shop, which is the current folder."""
    monkeypatch.chdir(shutil.copytree(SHOP, tmp_path / "shop"))
    for name in [name for name in os.environ if name.startswith(("FF_", "DJANGO_", "CELERY_", "PG"))]:
        monkeypatch.delenv(name)
    for name in ("HOME", "XDG_RUNTIME_DIR"):  # where gunicorn puts its control socket
        monkeypatch.setenv(name, str(tmp_path))
    monkeypatch.setenv("CELERY_BROKER_URL", "memory://")
    server = postgres.durable_server()
    for name, value in {"PGHOST": server.folder, "PGPORT": postgres.PORT, "PGUSER": "postgres"}.items():
        monkeypatch.setenv(name, str(value))
    server.run("CREATE DATABASE shop")
    with psycopg.connect(server.url("shop"), autocommit=True) as connection:
        yield connection
    server.run("DROP DATABASE shop WITH (FORCE)")


def run(command):
    done = subprocess.run([sys.executable, *command.split()], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_the_readme_quotes_the_code():
    quotes = blocks(SHOP / "README.md", "python")
    assert quotes
    for quote in quotes:
        code, source = quote.code.partition("\n")[2], (ROOT / quote.file).read_text()
        assert any(textwrap.indent(code, " " * width) in source for width in (0, 8)), quote.file


def test_a_worker_bills_the_committed_order_and_reports_the_sales(database):
    run("manage.py makemigrations --check shop")
    run("manage.py migrate")
    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        web = f"gunicorn mysite.wsgi --workers 2 --bind fd://{listener.fileno()}"
        for command in (web, "flowfabric worker mysite.celery:ff"):
            process = subprocess.Popen([sys.executable, "-m", *command.split()], pass_fds=[listener.fileno()])
            stack.callback(stack.enter_context(process).terminate)
        address = f"http://127.0.0.1:{listener.getsockname()[1]}"
        browser = stack.enter_context(httpx.Client(base_url=address, timeout=60, trust_env=False))

        assert browser.post("/orders/", data={"item": ["lamp", "piano"]}).status_code == 400
        assert browser.post("/orders/", data={"item": ["lamp", "desk"]}).json() == {"id": 2}
        assert browser.get("/orders/1/").status_code == 404
        assert block_until(lambda: browser.get("/orders/2/").json()["total"]) == 290

        reports = "SELECT result FROM django_celery_results_taskresult WHERE task_name LIKE '%report_sales'"
        block_until(lambda: ("290",) in database.execute(reports).fetchall(), "the beat entry did not run")
    runs = run("-m flowfabric list --url postgresql:///shop")
    assert [runs.count(f"shop.tasks.{name} ") for name in ("fulfil", "price", "bill")] == [1, 2, 1]
