"""A stored class is found again, also in a new process, and stored data cannot choose code to run."""

import gc
import importlib
import subprocess
import sys
import types

import botocore.session
import msgspec
import pytest
from botocore.exceptions import ClientError
from pydantic_ai.exceptions import ModelHTTPError, ModelRateLimitError

from flowfabric import errors
from flowfabric.task.journal.step_values import step_bytes
from flowfabric.task.stored_errors.exceptions import StepFailure, failure_of
from flowfabric.task.stored_errors.records import StoredClass, StoredObject, tagged
from tests.project.tree import ROOT
from tests.task.stored_errors.journal import HeldBack, loaded, raised_by, rebuilt, stored

pytestmark = pytest.mark.library


@pytest.fixture
def deploy(monkeypatch):
    """Replace a module by one with this source."""

    def deploy(source, name="shop"):
        module = types.ModuleType(name)
        monkeypatch.setitem(sys.modules, name, module)
        exec(source, vars(module))  # noqa: S102 - the test's own source
        return module

    return deploy


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Write a module that can be imported."""
    monkeypatch.syspath_prepend(tmp_path)
    names = []

    def install(name, source):
        (tmp_path / f"{name}.py").write_text(source)
        importlib.invalidate_caches()
        names.append(name)

    yield install
    for name in names:
        sys.modules.pop(name, None)


DECLINED = "class Declined(ValueError):\n    code = 51\n    def advice(self): return 'call'\n"


@pytest.mark.parametrize(
    "wrap",
    [
        lambda error: error,
        lambda error: ExceptionGroup("one", [error]),
        lambda error: raised_by(exec, "raise KeyError from error", {"error": error}),
    ],
    ids=["itself", "member", "cause"],
)
def test_a_renamed_class_holds_back_until_it_has_an_alias(deploy, wrap):
    data = stored(wrap(deploy(DECLINED).Declined()))
    shop = deploy("class CardDeclined(ValueError): pass")
    with pytest.raises(HeldBack, match=r"shop\.Declined .* does not exist any more"):
        loaded(data)
    shop.Declined = shop.CardDeclined
    assert loaded(data) is not None


def test_a_class_that_has_moved_is_found_through_the_module_of_the_step(deploy):
    data = stored(deploy(DECLINED, "old_home").Declined())
    del sys.modules["old_home"]
    shop = deploy(f"{DECLINED}def charge(): pass")
    assert type(loaded(data, shop.charge)) is shop.Declined
    with pytest.raises(HeldBack, match=r"old_home\.Declined"):
        loaded(data)


def test_an_attribute_whose_class_is_gone_holds_back_when_its_class_is_asked_for(deploy):
    shop = deploy("import enum\nclass Reason(enum.Enum): FRAUD = 1")
    data = stored(ValueError("no", shop.Reason.FRAUD))
    deploy("")
    made = loaded(data)
    assert made.args[0] == "no"
    with pytest.raises(HeldBack, match=r"shop\.Reason"):
        isinstance(made.args[1], str)


@pytest.mark.parametrize("count", [0, 1, 3])
def test_a_local_exception_is_caught_by_each_class_of_its_name_and_by_its_bases(count):
    def define():
        class Local(LookupError, ValueError):
            pass

        return Local

    data = stored(define()("no"))
    gc.collect()
    classes = [define() for _ in range(count)]
    made = loaded(data)
    assert all(issubclass(type(made), kind) for kind in (*classes, LookupError, ValueError))
    assert (type(made).__name__, str(made)) == ("Local", "no")


def test_a_renamed_local_class_holds_back(deploy):
    source = "def charge():\n    class {0}(Exception): pass\n    raise {0}"
    data = stored(raised_by(deploy(source.format("Declined")).charge))
    with pytest.raises(HeldBack, match=r"charge\.<locals>\.Declined"):
        loaded(data, deploy(source.format("Refused")).charge)


def test_a_class_from_a_factory_is_known_by_the_module_that_holds_it(deploy):
    deploy("def make(name): return type(name, (Exception,), {})", "factory")
    source = "from factory import make\n{0} = make('{0}')"
    data = stored(deploy(source.format("Declined")).Declined())
    shop = deploy(source.format("Declined"))
    assert type(loaded(data)) is shop.Declined
    deploy(source.format("Refused"))
    with pytest.raises(HeldBack, match=r"shop\.Declined"):
        loaded(data)


def test_a_stand_in_does_not_take_over_the_code_of_an_error():
    error = errors.RunFailed("x" * 300_000)
    assert isinstance(rebuilt(error), errors.RunFailed)
    assert errors.error_for_code("run_failed") is errors.RunFailed


def test_a_class_that_shares_its_name_with_its_base_is_found():
    error = ModelHTTPError.for_category(
        ModelRateLimitError, status_code=429, model_name="first", body={"a": 1}
    )
    made = rebuilt(error)
    assert (type(made), str(made), made.status_code, made.body) == (type(error), str(error), 429, {"a": 1})


def s3():
    """A client that sends nothing."""
    keys = {"aws_access_key_id": "none", "aws_secret_access_key": "none"}
    session = botocore.session.Session(session_vars={"defaults_mode": (None, None, "legacy", None)})
    return session.create_client("s3", "us-east-1", endpoint_url="http://127.0.0.1:1", **keys)


@pytest.mark.slow
def test_a_generated_class_is_that_of_the_new_client():
    data = stored(s3().exceptions.NoSuchKey({"Error": {"Code": "NoSuchKey"}}, "GetObject"))
    unseen = loaded(data)
    client = s3()
    made = loaded(data, client.get_object)
    assert type(made) is client.exceptions.NoSuchKey
    assert (made.response["Error"]["Code"], made.operation_name) == ("NoSuchKey", "GetObject")
    assert issubclass(type(unseen), client.exceptions.NoSuchKey)
    assert not isinstance(unseen, client.exceptions.NoSuchBucket)
    assert not issubclass(ClientError, client.exceptions.NoSuchKey)


NEW_PROCESS = """
import sys
from tests.task.stored_errors.journal import loaded
import botocore.session

def client():
    keys = {"aws_access_key_id": "none", "aws_secret_access_key": "none"}
    session = botocore.session.Session(session_vars={"defaults_mode": (None, None, "legacy", None)})
    return session.create_client("s3", "us-east-1", endpoint_url="http://127.0.0.1:1", **keys)

try:
    raise loaded(sys.stdin.buffer.read())
except client().exceptions.NoSuchKey as error:
    cause = error.__cause__
    print(error.operation_name, cause.sqlite_errorname, type(cause) is sys.modules["sqlite3"].Error)
"""


@pytest.mark.subprocess
@pytest.mark.slow
def test_a_new_process_catches_a_class_that_it_generates_only_in_the_except_clause():
    import sqlite3

    error = s3().exceptions.NoSuchKey({}, "GetObject")
    error.__cause__ = sqlite3.Error()
    error.__cause__.sqlite_errorname = "SQLITE_BUSY"
    command = [sys.executable, "-c", NEW_PROCESS]
    done = subprocess.run(command, input=stored(error), cwd=ROOT, capture_output=True, check=False)
    assert done.stdout == b"GetObject SQLITE_BUSY True\n", done.stderr


def charge_lazily():
    from lazy_bank import Declined

    raise Declined("no funds")


def charge_through_a_helper():
    charge_lazily()


@pytest.mark.parametrize("step", [charge_lazily, charge_through_a_helper])
def test_a_module_that_the_step_imports_is_imported(install, step):
    install("lazy_bank", DECLINED)
    data = stored(raised_by(step))
    del sys.modules["lazy_bank"]
    made = loaded(data, step)
    assert type(made) is sys.modules["lazy_bank"].Declined


def test_a_module_that_only_the_journal_names_is_not_imported(install):
    install("lazy_bank", DECLINED)
    data = stored(raised_by(charge_lazily))
    del sys.modules["lazy_bank"]
    made = loaded(stored(loaded(data, print)))
    assert "lazy_bank" not in sys.modules
    assert (type(made).__name__, str(made), made.code) == ("Declined", "no funds", 51)
    assert isinstance(made, ValueError)
    with pytest.raises(HeldBack, match=r"lazy_bank\.Declined\.advice"):
        made.advice()
    assert isinstance(made, importlib.import_module("lazy_bank").Declined)


def forged(module, name, **fields):
    """A ``ValueError`` whose attribute ``value`` claims to be an instance of any class."""
    failure = failure_of(ValueError())
    root = msgspec.structs.replace(
        failure.objects[0], fields={"value": tagged("object", 1), "kind": tagged("class", 1)}
    )
    return msgspec.structs.replace(
        failure,
        objects=(root, StoredObject(cls=1, form="instance", fields=fields)),
        object_classes=(*failure.object_classes, StoredClass(mro=((module, name, "name"),))),
    )


class Cleaner:
    def __del__(self):
        self.path.unlink()


@pytest.mark.parametrize(
    ("module", "name"),
    [("subprocess", "Popen"), ("os", "system"), ("logging", "FileHandler"), (__name__, "Cleaner")],
)
def test_stored_data_becomes_no_object_that_acts(module, name):
    made = loaded(step_bytes("step", forged(module, name, args="true"), StepFailure))
    assert type(made.value).__name__ == type(made.kind).__name__ == "Placeholder"


def test_a_stored_class_that_is_no_exception_is_not_called():
    failure = StepFailure(classes=(("subprocess", "Popen"),), text="", args=("true",))
    with pytest.raises(HeldBack, match=r"subprocess\.Popen"):
        loaded(step_bytes("step", failure, StepFailure))
