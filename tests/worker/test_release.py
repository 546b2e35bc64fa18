"""The source digest changes with the text of the code, and with nothing else."""

import os
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.subprocess]

FILES = {
    "app.py": "from shop.factory import create\nff = create('Be brief')\n",
    "shop/__init__.py": "",
    "shop/factory.py": """
from flowfabric import FlowFabric

def create(prompt):
    ff = FlowFabric()

    @ff.handler
    def answer():
        import json, late
        return prompt

    return ff
""",
    "shop/plugins/texts/greeting.py": "TEXT = 'Hello'\n",
    "late.py": "from later.prompts import PROMPT\n",
    "later/prompts.py": "PROMPT = 'Be kind'\n",
    "config/settings.py": "INSTALLED_APPS = ['billing']\n",
    "billing/__init__.py": "",
    "elsewhere/texts.py": "import_module(f'named.{name}')\n",
    "named/mail.py": "",
    "web.py": "import app, email.parser\n",
}


def digest(folder, changes=None, entry="app"):
    for name, text in (FILES | (changes or {})).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(text.encode())
    (folder / "shop/linked").symlink_to("../elsewhere")
    (folder / "elsewhere/loop").symlink_to(".")
    program = f"import {entry}, app, flowfabric.worker.release as r\n"
    program += "import django; django.setup(); print(r.source_digest_of(app.ff.handlers))"
    environment = os.environ | {"DJANGO_SETTINGS_MODULE": "config.settings"}
    return subprocess.check_output([sys.executable, "-c", program], cwd=folder, env=environment, timeout=60)


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    return digest(tmp_path_factory.mktemp("original"))


def test_a_copy_has_the_same_digest_whatever_else_its_process_has_loaded(original, tmp_path):
    assert digest(tmp_path, {"unrelated.py": "", "shop/work.db": "data"}, "web, late") == original


def test_line_endings_and_byte_order_marks_do_not_count(original, tmp_path):
    saved = {name: "\ufeff" + text.replace("\n", "\r\n") for name, text in FILES.items()}
    assert digest(tmp_path, saved) == original


@pytest.mark.parametrize("name", sorted(FILES.keys() - {"web.py"}))
def test_an_edit_of_any_file_that_a_handler_may_use_changes_the_digest(original, tmp_path, name):
    assert digest(tmp_path, {name: FILES[name] + "EDITED = True\n"}) != original


def test_a_handler_without_source_is_never_taken_for_that_of_another_process(tmp_path):
    changes = {"app.py": FILES["app.py"] + "exec('@ff.handler\\ndef typed(): pass')\n"}
    assert digest(tmp_path / "a", changes) != digest(tmp_path / "b", changes)
