"""The Django shop works as its README says."""

import os
import re
import shutil
import subprocess
import sys
import textwrap
import time
from contextlib import ExitStack

import httpx
import pytest

from tests.project.examples.terminal import DEBUG_ALL, KEEP_SIMULATIONS
from tests.project.tree import ROOT
from tests.support.ports import free_port

SHOP = ROOT / "examples" / "django_shop"

pytestmark = [pytest.mark.slow, pytest.mark.realtime, pytest.mark.subprocess]


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(SHOP, tmp_path / "shop", ignore=shutil.ignore_patterns("*.db*")))
    for name in [name for name in os.environ if name.startswith(("FF_", "PYTEST_", "DJANGO_"))]:
        monkeypatch.delenv(name)


def python(*words):
    done = subprocess.run([sys.executable, *words], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_the_readme_quotes_the_code():
    quotes = re.findall(
        r"```python\n# examples/django_shop/(\S+)\n(.*?)```", (SHOP / "README.md").read_text(), re.DOTALL
    )
    assert quotes
    for file, code in quotes:
        assert any(textwrap.indent(code, indent) in (SHOP / file).read_text() for indent in ("", "    ")), (
            file
        )


def test_the_shops_own_tests_pass(monkeypatch):
    options = "--disable-plugin-autoload", "-p", "pytest_django.plugin"
    assert "3 passed" in python(KEEP_SIMULATIONS, "pytest", *options)
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "mysite.settings")
    python(DEBUG_ALL, "mysite.fabric:ff")


def log_in(browser, name):
    browser.get("/admin/login/")
    form = {"username": name, "password": "secret", "csrfmiddlewaretoken": browser.cookies["csrftoken"]}
    assert browser.post("/admin/login/", data=form).status_code == 302


@pytest.mark.server
def test_a_worker_fulfils_an_order_and_only_a_superuser_sees_its_run():
    python("manage.py", "makemigrations", "--check")
    python("manage.py", "migrate")
    users = (
        "User.objects.create_superuser('ada', 'ada@example.com', 'secret');"
        "User.objects.create_user('bob', 'bob@example.com', 'secret', is_staff=True)"
    )
    python("manage.py", "shell", "-c", users)
    port = free_port()
    with ExitStack() as stack:
        for program in ("manage.py flowfabric worker", f"-m uvicorn mysite.asgi:application --port {port}"):
            stack.callback(
                stack.enter_context(subprocess.Popen([sys.executable, *program.split()])).terminate
            )
        patient = httpx.HTTPTransport(retries=8)
        browser = stack.enter_context(
            httpx.Client(base_url=f"http://127.0.0.1:{port}", transport=patient, timeout=60)
        )
        assert browser.get("/flows/ui/").headers["location"] == "/admin/login/?next=/flows/"

        log_in(browser, "bob")
        browser.post("/orders/", data={"item": "lamp", "csrfmiddlewaretoken": browser.cookies["csrftoken"]})
        deadline = time.monotonic() + 60
        while "lamp: paid" not in browser.get("/").text:
            assert time.monotonic() < deadline
            time.sleep(0.1)
        for path in ("/flows/ui/executions", "/flows/v1/executions"):
            assert browser.get(path).headers["location"].startswith("/admin/login/")

        browser.cookies.clear()
        log_in(browser, "ada")
        assert browser.get("/flows/", follow_redirects=True).url.path == "/flows/ui/"
        assert "fulfil" in browser.get("/flows/ui/executions").text
        assert "fulfil" in python("manage.py", "flowfabric", "show", "--key", "order-1")
        run = re.search(r"\{fp:\d+\}:[\w-]+", python("manage.py", "flowfabric", "show", "--key", "order-1"))[
            0
        ]
        assert "The code fits the journal" in python("manage.py", "flowfabric", "debug", run)
