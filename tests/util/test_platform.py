"""Everything that differs by operating system is in one package, whose two modules have the same names."""

import ast
import os
import re
from datetime import UTC, datetime

import pytest

from flowfabric.core import instants
from flowfabric.errors import InvalidInput
from flowfabric.stores.urls import store_for
from flowfabric.util import platform
from tests.project.tree import ROOT

SOURCE = ROOT / "src" / "flowfabric"
SEAM = SOURCE / "util" / "platform"
OF_ONE_SYSTEM = re.compile(
    r"\b(?:sys\.platform|os\.name|platform\.system)\b"
    r"|\b(?:import|from) (?:fcntl|resource|msvcrt|pwd|winreg|_winapi)\b"
    r"|(?<!platform)\.(?:add|remove)_signal_handler\("
    r"|\bos\.(?:register_at_fork|kill|killpg|execve?|fork|fsync|pread|pwrite|setsid|waitpid)\("
    r"|\bsignal\.(?:pthread_\w+|SIG(?!INT\b|TERM\b|_)[A-Z0-9]+)|\bshlex\.(?:quote|join)\("
)
"""``mypy --platform win32`` finds the other names that Windows lacks."""


@pytest.mark.slow
def test_no_other_module_depends_on_the_system():
    found = {
        f"{path.relative_to(SOURCE)}: {match[0]}"
        for path in SOURCE.rglob("*.py")
        if path.parent != SEAM
        for match in OF_ONE_SYSTEM.finditer(path.read_text("utf-8"))
    }
    assert found == set()


def interface_of(name):
    """Return a module's exported names, and the parameters of its public functions."""
    tree = ast.parse((SEAM / f"{name}.py").read_text("utf-8"))
    [names] = [ast.literal_eval(one.value) for one in tree.body if ast.unparse(one).startswith("__all__")]
    functions = [one for one in ast.walk(tree) if isinstance(one, ast.FunctionDef) and one.name in names]
    return names, {one.name: ast.unparse(one.args) for one in functions if one.name != "register_at_fork"}


def test_both_systems_have_the_same_interface():
    assert interface_of("posix") == interface_of("windows")
    assert all(hasattr(platform, name) for name in interface_of("posix")[0])


def test_a_lock_is_shared_or_exclusive_and_leaves_the_content_readable(tmp_path):
    first, second, third = (os.open(tmp_path / "lock", os.O_RDWR | os.O_CREAT) for _ in range(3))
    try:
        platform.lock_file(first, shared=True)
        platform.lock_file(second, shared=True)
        with pytest.raises((BlockingIOError, PermissionError)):
            platform.lock_file(third, shared=False)
        platform.write_start(first, b"note")
        assert platform.read_start(third, 10) == b"note"
    finally:
        for descriptor in (first, second, third):
            os.close(descriptor)


@pytest.mark.parametrize("year", [1900, 9000])
def test_a_time_that_the_system_refuses_is_computed(monkeypatch, year):
    class Refusing(datetime):
        @classmethod
        def fromtimestamp(cls, *_):
            raise OSError(22, "Invalid argument")

    monkeypatch.setattr(instants, "datetime", Refusing)
    moment = datetime(year, 2, 3, 4, 5, 6, tzinfo=UTC)
    assert instants.moment_of(moment.timestamp()) == moment


def test_a_unix_socket_is_refused_with_its_reason_where_there_are_none(monkeypatch):
    monkeypatch.setattr(platform, "HAS_UNIX_SOCKETS", False)
    with pytest.raises(InvalidInput, match="no Unix sockets"):
        store_for("valkey://?socket=/run/valkey.sock")
    with pytest.raises(InvalidInput, match="no Unix sockets"):
        store_for("postgresql:///work?host=/run/postgresql").settings.links()
