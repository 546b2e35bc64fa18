"""A refused URL shows only its scheme, wherever it is refused."""

import traceback
from urllib.parse import quote

import pytest

from flowfabric.client.links import make_link
from flowfabric.errors import InvalidInput, StoreUnusable
from flowfabric.remote.connection import Connection
from flowfabric.server.settings import read_settings
from flowfabric.stores.urls import store_for
from flowfabric.testing.scratch import scratch_url

PASSWORDS = [f"Kq7wZ{sign}Tx4mP" for sign in ("", *"/#?[@℀")] + ["[Kq7wZ]", "Kq7wZ?Tx4mP=="]


def as_direct_url(url):
    store_for(f"postgresql://127.0.0.1/work?direct_url={quote(url, safe='')}")


def assert_hidden(error):
    shown = "".join(traceback.format_exception(error, limit=0)) + repr(error.details)
    assert [part for part in ("Kq7wZ", "Tx4mP", "127.0.0.9") if part in shown] == []


@pytest.mark.parametrize(
    ("use", "template"),
    [
        (store_for, "amqps://app:{}@127.0.0.9/0"),
        (store_for, "postgresql+pg8000://app:{}@127.0.0.9/0"),
        (store_for, "jdbc:postgresql://127.0.0.9/work?user=app&password={}"),
        (store_for, "app:{}://@127.0.0.9/0"),
        (store_for, "host=127.0.0.9 password={}"),
        (store_for, "sqlite://app:{}@127.0.0.9/0"),
        (store_for, "valkey://app:{}@127.0.0.9/zero"),
        (store_for, "valkey://app:{}"),
        (store_for, "postgresql://app:{}@127.0.0.9:port/work"),
        (store_for, "postgresql://127.0.0.9/work?password=a&{}"),
        (as_direct_url, "postgresql://app:{}@127.0.0.9:port/work"),
        (lambda url: Connection(url, None, None), "https://app:{}@127.0.0.9"),
        (lambda url: make_link("", "", "", name="", public_url=url), "ftp://app:{}@127.0.0.9"),
        (lambda url: read_settings({}, {"FF_CORS_ORIGINS": url}, None), "https://app:{}@127.0.0.9/x"),
        (lambda url: read_settings({}, {"FF_ALLOWED_HOSTS": url}, None), "https://app:{}@127.0.0.9"),
    ],
)
def test_no_part_of_a_password_is_shown(use, template):
    # Without a host, a password with ? or @ makes another URL.
    for password in PASSWORDS if "127" in template else PASSWORDS[:3]:
        with pytest.raises(InvalidInput) as caught:
            use(template.format(password))
        assert_hidden(caught.value)


def test_the_scheme_is_shown():
    with pytest.raises(InvalidInput, match="'amqps://…'"):
        store_for("amqps://127.0.0.9")


async def test_a_simulation_refuses_a_server_by_its_scheme():
    for password in PASSWORDS:
        with pytest.raises(StoreUnusable) as caught:
            await scratch_url(f"https://app:{password}@127.0.0.9").__aenter__()
        assert_hidden(caught.value)
