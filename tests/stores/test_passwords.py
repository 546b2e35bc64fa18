"""Passwords from a file or a function; ``tests/system/hosted/test_rotation.py`` has the logins."""

import asyncio
import threading
import traceback
from functools import partial

import pytest

from flowfabric import FlowFabric, sync
from flowfabric.errors import InvalidInput, StoreUnreachable
from flowfabric.stores import passwords
from flowfabric.stores.passwords import PasswordSource
from flowfabric.stores.urls import store_for
from tests.support.polling import until

SECRET = " s3cret é "


async def refusal_of(source, timeout_ms=30_000):
    with pytest.raises(StoreUnreachable) as raised:
        await source.fetch("the store", timeout_ms)
    assert raised.value.__context__ is None
    assert "s3cret" not in "".join(traceback.format_exception(raised.value)) + repr(raised.value.details)
    return str(raised.value)


@pytest.mark.parametrize("ending", ["\n", "", "\r\n", "\n\n"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
async def test_a_file_is_read_as_people_save_it(tmp_path, ending, encoding):
    (file := tmp_path / "password").write_bytes((SECRET + ending).encode(encoding))
    file.chmod(0o644)
    assert await PasswordSource.of_file(str(file)).fetch("", 30_000) == SECRET


async def test_a_relative_path_stays_the_same_file(tmp_path, monkeypatch):
    (tmp_path / "password").write_text("one")
    monkeypatch.chdir(tmp_path)
    source = store_for("redis://127.0.0.1?password_file=password").settings.password_source
    monkeypatch.chdir("/")
    assert await source.fetch("", 30_000) == "one"


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (None, "cannot be read (No such file or directory)"),
        (b"\n", "gave an empty password"),
        (b"user\ns3cret\n", "has several lines"),
        (SECRET.encode("latin-1"), "is not UTF-8 text"),
        (SECRET.encode("utf-16"), "is not UTF-8 text (save it as UTF-8)"),
        (b"s3cret" * 11_000, "is larger than 65,536 bytes"),
    ],
    ids=["missing", "empty", "lines", "latin-1", "utf-16", "large"],
)
async def test_an_unusable_file_is_named_with_the_cause(tmp_path, content, problem):
    if content is not None:
        (tmp_path / "password").write_bytes(content)
    message = await refusal_of(PasswordSource.of_file(str(tmp_path / "password")))
    assert f"password_file {tmp_path / 'password'} {problem}" in message


async def give(value):
    return value


def fail(error):
    raise error


@pytest.mark.parametrize("function", [lambda: SECRET, partial(give, SECRET), lambda: give(SECRET)])
async def test_a_function_may_be_sync_or_async(function):
    assert await PasswordSource(function).fetch("", 30_000) == SECRET


@pytest.mark.parametrize(
    ("function", "problem"),
    [
        (partial(fail, KeyError(SECRET)), "raised KeyError"),
        (partial(fail, TimeoutError(SECRET)), "raised TimeoutError"),
        (lambda: next(iter(())), "raised StopIteration"),
        (partial(fail, SystemExit(SECRET)), "raised SystemExit"),
        (SECRET.encode, "returned bytes, instead of a str"),
        (lambda: None, "returned NoneType, instead of a str"),
        (lambda: "s3cret\ud800", "raised UnicodeEncodeError"),
    ],
)
async def test_a_function_that_fails_is_an_outage(function, problem):
    assert f"the password function {problem}" in await refusal_of(PasswordSource(function))


async def test_hung_calls_are_outages_and_take_a_limited_number_of_threads(monkeypatch):
    monkeypatch.setattr(passwords, "_threads", free := threading.BoundedSemaphore(1))
    assert "did not answer within 0.01 s" in await refusal_of(PasswordSource(asyncio.Event().wait), 20)
    answer = threading.Event()
    source = PasswordSource(lambda: answer.wait() and SECRET)
    assert "did not answer within 0.01 s" in await refusal_of(source, 20)
    assert "calls that have not returned" in await refusal_of(source, 20)
    answer.set()
    await until(lambda: free._value)
    assert await source.fetch("", 30_000) == SECRET


@pytest.mark.parametrize(
    ("url", "function", "rule"),
    [
        ("redis://:s3cret@127.0.0.1?password_file=a", None, "either a password in the URL or password_file"),
        ("valkey://:s3cret@127.0.0.1", str, "either a password in the URL or the app's password function"),
        ("valkey://127.0.0.1?password_file=a", str, "either password_file or the app's password function"),
        ("postgresql://a:s3cret@127.0.0.1/b?password_file=a", None, "either a password in the URL or"),
        ("postgresql://127.0.0.1/b?password=s3cret", str, "either a password in the URL or"),
        ("postgresql://127.0.0.1/b?passfile=a&password_file=b", None, "either passfile or password_file"),
        ("postgresql://127.0.0.1/b?password_file=", None, "password_file must be a path"),
    ],
)
def test_a_second_password_is_refused(url, function, rule):
    with pytest.raises(InvalidInput, match=rule) as raised:
        store_for(url, password=function)
    assert "s3cret" not in str(raised.value)


@pytest.mark.parametrize("kind", [FlowFabric, sync.FlowFabric])
def test_a_fixed_password_is_refused_without_being_shown(kind):
    with pytest.raises(InvalidInput, match="Put a fixed password into the URL") as raised:
        kind("redis://127.0.0.1", password="s3cret")
    assert "s3cret" not in f"{raised.value}{raised.value.details}"


async def test_a_store_without_a_login_ignores_the_function():
    async with FlowFabric("memory://", password=partial(pytest.fail, "it was called")) as ff:
        assert await ff.runs().count() == 0
