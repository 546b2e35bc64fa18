"""The command line, workers and pool processes in a Django project, on SQLite and PostgreSQL."""

import json
import os
import subprocess
import sys
import time
from contextlib import contextmanager

import django
import pytest

from flowfabric import sync
from tests.cli.seeds import seed_of
from tests.support import postgres
from tests.support.ports import free_port

pytestmark = [pytest.mark.subprocess, pytest.mark.slow, pytest.mark.realtime]

SETTINGS = """
SECRET_KEY = "none"
INSTALLED_APPS = ["archive", "flowfabric.integrations.django"]
DATABASES = {{"default": {database!r}}}
BACKEND = "flowfabric.integrations.django.FlowFabricBackend"
TASKS = {{
    "default": {{"BACKEND": BACKEND, "QUEUES": ["default", "mail"], "OPTIONS": {{"app": "fabric.ff"}}}},
    "plain": {{"BACKEND": BACKEND, "OPTIONS": {{"url": {url!r}}}}},
}}
"""
FILES = {
    "manage.py": """
import os, sys
if __name__ == "__main__":
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "site_settings")
    from django.core.management import execute_from_command_line
    execute_from_command_line(sys.argv)
""",
    "archive/__init__.py": "",
    "archive/models.py": """
from django.db import models
class Letter(models.Model):
    id = models.AutoField(primary_key=True)
""",
    "archive/tasks.py": """
from django.db import connection
from archive.models import Letter
from fabric import ff
from flowfabric import SyncTask

@ff.handler(process=True)
def train() -> list:
    was_closed = connection.connection is None
    connection.ensure_connection()
    return [Letter._meta.db_table, was_closed]

@ff.handler(version=1)
def post(task: SyncTask) -> None:
    task.step("stamp", int)
    task.wait_for_signal("sent")
""",
}


class Site:
    def __init__(self, folder, store):
        self.folder = folder
        self.url = f"sqlite:///{folder}/runs.db"
        database = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(folder / "site.db")}
        if store == "postgres":
            server = postgres.server()
            self.url = server.url(schema=postgres.schema_of(folder), durability="D1")
            database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "postgres"}
            database |= {"HOST": str(server.folder), "PORT": postgres.PORT}
        app = f"sync.FlowFabric({self.url!r}, namespace='site', retention=float('inf'))"
        files = FILES | {
            "site_settings.py": SETTINGS.format(database=database, url=self.url),
            "fabric.py": f"from flowfabric import sync\nff = {app}\n",
        }
        (folder / "archive").mkdir()
        for name, text in files.items():
            (folder / name).write_text(text)

    def run(self, *words, **variables):
        return subprocess.run(
            [sys.executable, *words],
            cwd=self.folder,
            env=os.environ | variables,
            capture_output=True,
            text=True,
            check=False,
        )

    def manage(self, *words):
        return self.run("manage.py", "flowfabric", *words)

    @contextmanager
    def running(self, *words, **variables):
        with (
            sync.FlowFabric(self.url, namespace="site") as ff,
            subprocess.Popen(
                [sys.executable, *words], cwd=self.folder, env=os.environ | variables
            ) as process,
        ):
            try:
                yield ff
            finally:
                process.terminate()
        assert process.returncode == 0

    def edit(self, old, new):
        path = self.folder / "archive/tasks.py"
        path.write_text(path.read_text().replace(old, new))


@pytest.fixture
def site(tmp_path, request, monkeypatch):
    for name in [name for name in os.environ if name.startswith(("FF_", "DJANGO_"))]:
        monkeypatch.delenv(name)
    return Site(tmp_path, getattr(request, "param", "sqlite"))


@pytest.mark.parametrize("site", ["sqlite", "postgres"], indirect=True)
def test_worker_submit_and_check_use_the_projects_app_and_store(site):
    with site.running("manage.py", "flowfabric", "worker", "--processes", "1") as ff:
        done = site.manage("submit", "train", "--wait", "--timeout", "60s")
        assert (done.returncode, json.loads(done.stdout)) == (0, ["archive_letter", True])
        # The same process has closed the first call's connection, and the lane comes from QUEUES.
        assert ff.submit("train", lane="mail").result(60) == ["archive_letter", True]
        run = ff.submit("post")
        while run.state() != "suspended":
            time.sleep(0.05)
    assert site.manage("check").returncode == 0

    site.edit('"stamp"', '"frank"')
    plain = site.run("-m", "flowfabric", "check", "fabric:ff", DJANGO_SETTINGS_MODULE="site_settings")
    for done in (site.manage("check"), plain):
        assert (done.returncode, run.execution_id in done.stdout) == (1, True)


@pytest.mark.parametrize("words", ["manage.py flowfabric_worker", "-m flowfabric worker fabric:ff"])
def test_the_other_workers_set_django_up_in_their_processes(site, words):
    variables = {} if "manage.py" in words else {"DJANGO_SETTINGS_MODULE": "site_settings"}
    with site.running(*words.split(), **variables) as ff:
        assert ff.submit("train").result(60) == ["archive_letter", True]


@pytest.mark.parametrize("command", ["flowfabric_worker", "flowfabric worker"])
def test_a_worker_has_the_stores_hash_seed_whatever_the_settings_module_changes(site, command):
    site.edit("@ff.handler(v", "@ff.handler\ndef hashed() -> str: return str(hash('a'))\n@ff.handler(v")
    with (site.folder / "site_settings.py").open("a") as file:
        file.write("import os; os.chdir('archive'); os.environ['PYTHONHASHSEED'] = os.environ.pop('LATE')")
    with site.running("./manage.py", *command.split(), PYTHONHASHSEED="", LATE="7") as ff:
        seed = seed_of(site.url)
        expected = site.run("-c", "print(hash('a'))", PYTHONHASHSEED=seed).stdout.strip()
        assert ff.submit("hashed").result(60) == expected


@pytest.mark.server
def test_dev_reloads_the_projects_handlers(site):
    with site.running("manage.py", "flowfabric", "dev", "--listen", f"127.0.0.1:{free_port()}") as ff:
        assert ff.submit("train").result(60)[0] == "archive_letter"
        site.edit("def train", "def retrain")
        assert ff.submit("retrain").result(60)[0] == "archive_letter"


@pytest.mark.server
def test_dev_runs_the_tasks_of_a_backend_that_has_no_app(site):
    with (site.folder / "archive/tasks.py").open("a") as file:
        file.write("from flowfabric.integrations.django.backend import backend_of\n")
        file.write("backend_of('plain').ff.handler(name='ping')(lambda: 'pong')\n")
    words = f"manage.py flowfabric dev --backend plain --namespace site --listen 127.0.0.1:{free_port()}"
    with site.running(*words.split()) as ff:
        assert ff.submit("ping").result(60) == "pong"


def test_djangos_options_and_the_command_lines_options_mix(site):
    words = "--json submit --settings site_settings -v 0 --backend=plain -- weigh -1"
    done = site.manage(*words.split())
    assert done.returncode == 0, done.stderr
    assert "weigh" not in site.manage("list").stdout
    assert "weigh" in site.manage("list", "--namespace", "default").stdout


@pytest.mark.parametrize(
    ("words", "code", "text"),
    [
        ("help flowfabric", 0, "--backend ALIAS"),
        ("flowfabric worker --help --backend missing", 0, "usage: manage.py flowfabric worker"),
        ("flowfabric list --colour", 2, "See 'manage.py flowfabric --help'"),
        ("flowfabric list --backend missing", 2, "TASKS['missing'] is not a FlowFabricBackend"),
        ("flowfabric list --url sqlite:///missing.db --traceback", 3, "Traceback"),
        ("flowfabric retention", 2, "is off"),
    ],
)
def test_help_and_errors_have_the_command_lines_exit_codes(site, words, code, text):
    done = site.run("manage.py", *words.split())
    assert (done.returncode, text in done.stdout + done.stderr) == (code, True), done.stderr


def test_a_settings_module_that_is_missing_is_named(site):
    done = site.run("-m", "flowfabric", "check", "fabric:ff", DJANGO_SETTINGS_MODULE="missing.settings")
    assert (done.returncode, "DJANGO_SETTINGS_MODULE is set" in done.stderr) == (2, True)


def test_django_is_not_imported_in_other_projects(site):
    (site.folder / "other.py").write_text(
        "import sys\nfrom flowfabric import sync\n"
        f"ff = sync.FlowFabric({site.url!r}, namespace='site')\n"
        "@ff.handler\ndef here(): return 'django' in sys.modules\n"
        "@ff.handler(process=True)\ndef there(): return 'django' in sys.modules\n"
    )
    with site.running("-m", "flowfabric", "worker", "other:ff") as ff:
        assert [ff.submit(kind).result(60) for kind in ("there", "here")] == [False, False]


def test_a_project_that_encrypts_stores_no_plain_value_from_the_command_line(site):
    app = f"sync.FlowFabric({site.url!r}, codec=Encrypt({{'a': bytes(32)}}))"
    imports = "from flowfabric import sync\nfrom flowfabric.codec import Encrypt"
    (site.folder / "fabric.py").write_text(f"{imports}\nff = {app}\n")
    script = """
from django.core.management import CommandError, call_command
ID = "{fp:7}:5f0c3a52-6f0e-4c5b-9d57-0a35c4c3a7c5"
for line in (
    "submit post 1", "submit post --many lines", f"replay {ID} --input 1", f"fork {ID} stamp --input 1",
    f"signal {ID} sent --payload 1", "schedule create daily post 1 --every 1d", "flow submit flow.json",
):
    try:
        call_command("flowfabric", *line.split())
    except CommandError:
        pass
call_command("flowfabric", "submit", "post")
"""
    done = site.run("manage.py", "shell", "-c", script)
    assert (done.returncode, done.stderr.count("would store this one as plain text")) == (0, 7), done.stderr


@pytest.mark.parametrize(
    "mail", ["", 'MAILERS = {"default": {"OPTIONS": {"host": "127.0.0.1"}}}'], ids=["old", "6.1"]
)
def test_a_pool_process_uses_the_test_database_and_sends_no_real_mail(site, mail):
    """Django's test runner changes these settings in memory, where a new process does not see them."""
    settings = site.folder / "site_settings.py"
    settings.write_text(settings.read_text() + mail)
    result = '[connection.settings_dict["NAME"], type(mail.get_connection()).__module__]'
    site.edit("[Letter._meta.db_table, was_closed]", result)
    site.edit("from django.db", "from django.core import mail\nfrom django.db")
    script = """
from django.db import connection
from django.test.utils import setup_databases, setup_test_environment
from archive.tasks import ff, train
from flowfabric.testing import simulate
connection.settings_dict["TEST"]["NAME"] = "test.db"
setup_test_environment()
setup_databases(0, False)
with simulate(ff):
    print(ff.submit(train).result())
"""
    done = site.run("manage.py", "shell", "-v", "0", "-c", script)
    assert done.stdout == "['test.db', 'django.core.mail.backends.locmem']\n", done.stderr


def test_an_input_that_is_too_large_after_the_codecs_is_refused_before_the_commit(site):
    imports = "from flowfabric import sync\nfrom flowfabric.codec import Encrypt"
    app = f"sync.FlowFabric({site.url!r}, codec=Encrypt({{'a': bytes(32)}}))"
    (site.folder / "fabric.py").write_text(f"{imports}\nff = {app}\n")
    site.edit("from fabric", "from django_tasks import task\nfrom fabric")
    site.edit("@ff.handler(version=1)", "@task()\ndef file(text): ...\n\n@ff.handler(version=1)")
    script = """
from django.db import transaction
from archive.tasks import file
from flowfabric.errors import InvalidInput
from flowfabric.integrations.django import submit
with transaction.atomic():
    for send in (lambda text: submit("file", text), file.enqueue):
        try:
            send("x" * 3_000_000)
        except InvalidInput:
            print("refused")
"""
    done = site.run("manage.py", "shell", "-v", "0", "-c", script)
    assert (done.returncode, done.stdout) == (0, "refused\nrefused\n"), done.stderr


def test_steps_and_pool_processes_submit_to_the_store_and_namespace_of_their_worker(site):
    with (site.folder / "archive/tasks.py").open("a") as tasks:
        tasks.write("""
def order() -> str:
    from flowfabric.integrations.django import submit
    return submit(post).execution_id

@ff.handler
def orders(task: SyncTask) -> list[str]:
    return [task.step("here", order), task.with_options(process=True).step("there", order)]
""")
    url = f"sqlite:///{site.folder}/other.db"
    with (
        site.running("manage.py", "flowfabric", "worker", "--url", url, "--namespace", "staging"),
        sync.FlowFabric(url, namespace="staging") as ff,
    ):
        assert [ff.run(one).view().execution_kind for one in ff.submit("orders").result(60)] == ["post"] * 2


@pytest.mark.parametrize("command", ["flowfabric_worker", "flowfabric worker"])
def test_a_worker_runs_the_tasks_that_using_sends_to_its_backend(site, command):
    module = "django.tasks" if django.VERSION >= (6, 0) else "django_tasks"
    with (site.folder / "site_settings.py").open("a") as settings:
        settings.write(f'TASKS["dummy"] = {{"BACKEND": "{module}.backends.dummy.DummyBackend"}}\n')
    declared = "".join(f"@task(backend='{alias}')\ndef {alias}(): return 1\n" for alias in ("plain", "dummy"))
    site.edit("import SyncTask\n", f"import SyncTask\nfrom {module} import task\n{declared}")
    with site.running("manage.py", *command.split()) as ff:
        for name in ("plain", "dummy"):
            assert ff.submit(f"archive.tasks.{name}", {"args": [], "kwargs": {}}).result(60) == 1


ROOT_HANDLER = """
LOGGING = {"version": 1, "handlers": {"own": {"class": "logging.NullHandler"}}, "root": {"handlers": ["own"]}}
"""


@pytest.mark.parametrize(
    ("settings", "log_format"),
    [
        ("DEBUG = True", "text"),
        ("DEBUG = True", "json"),
        ("", "text"),
        (f"DEBUG = True{ROOT_HANDLER}", "text"),
    ],
    ids=["debug", "json", "production", "own logging"],
)
def test_a_worker_writes_a_line_of_django_once(site, capfd, settings, log_format):
    with (site.folder / "site_settings.py").open("a") as file:
        file.write(settings)
    site.edit("return [Letter", "logging.getLogger('django.db').warning('slow query')\n    return [Letter")
    site.edit("@ff.handler(process=True)", "import logging\n@ff.handler")
    with site.running("manage.py", "flowfabric", "worker", FF_LOG_FORMAT=log_format) as ff:
        run = ff.submit("train")
        run.result(60)
    [line] = [line for line in capfd.readouterr().err.splitlines() if "slow query" in line]
    assert (run.execution_id in line) == ("LOGGING" not in settings)
