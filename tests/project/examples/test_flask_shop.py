"""The Flask shop works as its guide says."""

import os
import shutil
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import httpx
import pytest

from tests.project.examples.terminal import DEBUG_ALL, KEEP_SIMULATIONS
from tests.project.tree import ROOT
from tests.support.polling import block_until

SHOP = ROOT / "examples" / "flask_shop"

pytestmark = [pytest.mark.slow, pytest.mark.realtime, pytest.mark.subprocess]


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(SHOP, tmp_path / "shop", ignore=shutil.ignore_patterns("*.db*")))
    for name in [name for name in os.environ if name.startswith(("FF_", "PYTEST_", "FLASK_", "DJANGO_"))]:
        monkeypatch.delenv(name)
    for name in ("HOME", "XDG_RUNTIME_DIR"):  # where gunicorn puts its control socket
        monkeypatch.setenv(name, str(tmp_path))


def run(command, program="-m"):
    words = [sys.executable, program, *command.split()]
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def test_the_shops_own_test_passes():
    assert "1 passed" in run("pytest --disable-plugin-autoload", KEEP_SIMULATIONS)
    run("wsgi:ff", DEBUG_ALL)


@pytest.mark.server
@pytest.mark.parametrize("options", ["--threads 4", "--threads 4 --preload", "--preload"])
def test_a_worker_ships_the_orders_that_gunicorn_takes(options):
    run("flask create-tables")
    items = ["lamp", "desk", "chair"]
    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        web = f"gunicorn wsgi:app --workers 2 --bind fd://{listener.fileno()} {options}"
        for command in (web, "flowfabric worker wsgi:ff"):
            process = subprocess.Popen([sys.executable, "-m", *command.split()], pass_fds=[listener.fileno()])
            stack.callback(stack.enter_context(process).terminate)
        address = f"http://127.0.0.1:{listener.getsockname()[1]}"
        browser = stack.enter_context(httpx.Client(base_url=address, timeout=60, trust_env=False))

        def order(_):
            order_id = browser.post("/orders", data={"item": items}).raise_for_status().json()["id"]
            block_until(lambda: browser.get(f"/orders/{order_id}").json()["status"] == "shipped")
            return browser.get(f"/orders/{order_id}").json()["packed"]

        with ThreadPoolExecutor(6) as pool:
            assert list(pool.map(order, range(6))) == [items] * 6
    assert "6 unfinished runs checked, 0 would be held back" in run("flowfabric check wsgi:ff")
