"""URLs as hosted services print them: each parameter is applied or refused, and TLS faults name TLS."""

import asyncio
import contextlib
import socket
import ssl
import struct

import pytest
import trustme

from flowfabric import errors
from flowfabric.stores.postgres.connections import Connections
from flowfabric.stores.postgres.parameters import link_of
from flowfabric.stores.urls import store_for
from tests.support.postgres import PORT, server

SSL_REQUEST = struct.pack("!II", 8, 80_877_103)


class Gateway:
    """A loopback port before the tests' server, which has no TLS of its own. It offers TLS with a context."""

    def __init__(self, context):
        self.context = context
        self.logins = []
        """Whether each login came over TLS."""
        self.tasks = []

    async def serve(self, reader, writer):
        self.tasks.append(asyncio.current_task())
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.IncompleteReadError):
            first = await reader.readexactly(8)
            if first == SSL_REQUEST:
                writer.write(b"S" if self.context else b"N")
                if self.context:
                    await writer.start_tls(self.context)
                first = await reader.readexactly(8)
            self.logins.append(writer.get_extra_info("ssl_object") is not None)
            answers, back = await asyncio.open_unix_connection(server().folder / f".s.PGSQL.{PORT}")
            back.write(first)
            await asyncio.gather(self._pass_on(reader, back), self._pass_on(answers, writer))

    async def _pass_on(self, reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(65_536):
                writer.write(data)


@pytest.fixture(autouse=True)
def plain_environment(monkeypatch, tmp_path):
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in ("PGHOST", "PGPORT", "PGSSLMODE", "PGSSLROOTCERT", "PGCHANNELBINDING", "PGAPPNAME"):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture(scope="module")
def authority():
    return trustme.CA()


@pytest.fixture
def files(authority, tmp_path, monkeypatch):
    """The folder with ``ca.pem``, ``other.pem`` and ``client.pem``. The system trusts only ``other.pem``."""
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    trustme.CA().cert_pem.write_to_path(tmp_path / "other.pem")
    authority.issue_cert("client").private_key_and_cert_chain_pem.write_to_path(tmp_path / "client.pem")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "other.pem"))
    return tmp_path


@pytest.fixture
async def gateway(authority):
    """Starts a gateway with a certificate for a name, or without TLS."""
    async with contextlib.AsyncExitStack() as stack:

        async def start(name="127.0.0.1", *, asks=False):
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER) if name else None
            if name:
                authority.issue_cert(name).configure_cert(context)
            if asks:
                authority.configure_trust(context)
                context.verify_mode = ssl.CERT_REQUIRED
            made = Gateway(context)
            running = await asyncio.start_server(made.serve, "127.0.0.1", 0)
            made.address = f"127.0.0.1:{running.sockets[0].getsockname()[1]}"
            stack.push_async_callback(lambda: asyncio.gather(*made.tasks))
            stack.callback(running.close)
            return made

        yield start


def connections(address, query):
    return Connections(store_for(f"postgres://postgres:s3cret@{address}/postgres?{query}").settings)


@pytest.mark.server
@pytest.mark.parametrize(
    "query",
    [
        pytest.param("sslmode=require&channel_binding=require", id="Neon"),
        pytest.param("sslmode=require&pgbouncer=true&connect_timeout=15", id="Neon for Prisma"),
        pytest.param("sslmode=require&supa=base-pooler.x&pgbouncer=true&connection_limit=1", id="Supabase"),
        pytest.param("sslmode=verify-full&sslrootcert={files}/ca.pem", id="RDS"),
        pytest.param("sslmode=verify-full&sslrootcert=system&gssencmode=disable", id="Azure"),
        pytest.param("ssl=true&client_encoding=utf8&target_session_attrs=read-write", id="Azure for JDBC"),
        pytest.param(
            "sslmode=verify-ca&sslrootcert={files}/ca.pem&sslcert={files}/client.pem", id="Cloud SQL"
        ),
        pytest.param("sslmode=no-verify", id="Heroku"),
        pytest.param("sslmode=verify-full&sslcert={files}/client.pem&ssl_min_protocol_version=TLSv1.3"),
    ],
)
async def test_a_hosted_url_connects_over_tls(query, gateway, files, monkeypatch):
    monkeypatch.setenv("SSL_CERT_FILE", str(files / "ca.pem"))
    made = await gateway(asks="sslcert" in query)
    async with connections(made.address, query.format(files=files)) as pool:
        assert await pool.fetch("SELECT 1")
    assert made.logins == [True]


@pytest.mark.server
@pytest.mark.parametrize(
    ("name", "query", "words"),
    [
        (None, "sslmode=require", "offers no TLS"),
        (None, "channel_binding=require", "offers no TLS"),
        (None, "sslrootcert={files}/ca.pem", "offers no TLS"),
        ("127.0.0.1", "sslmode=require&channel_binding=require", "TLS certificate that is not trusted"),
        ("127.0.0.1", "sslmode=verify-full", "TLS certificate that is not trusted"),
        ("127.0.0.1", "sslmode=prefer&sslrootcert={files}/other.pem", "TLS certificate that is not trusted"),
        ("other.example", "sslmode=verify-ca&sslrootcert={files}/ca.pem&channel_binding=require", "mismatch"),
        ("127.0.0.1", "sslmode=verify-ca", "needs a root certificate to verify its TLS certificate"),
        (
            "127.0.0.1",
            "sslmode=require&sslrootcert={files}/none.pem",
            "TLS setting sslrootcert cannot be used",
        ),
        ("127.0.0.1", "sslcert={files}/ca.pem", "TLS setting sslcert, sslkey or sslpassword"),
    ],
)
async def test_a_tls_demand_that_is_not_met_is_named_and_no_login_is_sent(name, query, words, gateway, files):
    made = await gateway(name)
    with pytest.raises(errors.StoreUnusable, match=words) as raised:
        await connections(made.address, query.format(files=files)).open()
    assert "s3cret" not in str(raised.value)
    assert made.logins == []


@pytest.mark.server
async def test_a_missing_client_certificate_names_tls(gateway):
    made = await gateway(asks=True)
    with pytest.raises(errors.StoreError, match="TLS"):
        await connections(made.address, "sslmode=require").open()


@pytest.mark.server
async def test_session_and_socket_parameters_are_applied(gateway):
    query = (
        "application_name=billing%20jobs&options=-c%20work_mem%3D5MB&keepalives=1&keepalives_idle=31"
        "&keepalives_interval=7&keepalives_count=4&tcp_user_timeout=9000"
    )
    async with connections((await gateway(None)).address, query) as pool, pool.use() as connection:
        assert await connection.fetchval("SHOW application_name") == "billing jobs"
        assert await connection.fetchval("SHOW work_mem") == "5MB"
        assert pool.settings.pooler is False
        raw = connection._transport.get_extra_info("socket")
        assert raw.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert raw.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL) == 7
        assert raw.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT) == 4


@pytest.mark.server
@pytest.mark.slow
@pytest.mark.realtime
async def test_connect_timeout_counts_for_each_host(gateway):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        hosts = f"127.0.0.1:{silent.getsockname()[1]},{(await gateway(None)).address}"
        async with asyncio.timeout(20), connections(hosts, "connect_timeout=1") as pool:
            assert await pool.fetch("SELECT 1")


@pytest.mark.parametrize(
    ("url", "addresses"),
    [
        ("postgresql://me@/work?host=/cloudsql/shop:eu:db", (("/cloudsql/shop:eu:db", None),)),
        ("postgresql://me@localhost:6000/work?host=/cloudsql/shop:eu:db", (("/cloudsql/shop:eu:db", 6000),)),
        ("postgresql://one,two/work?port=1,2", (("one", 1), ("two", 2))),
        ("postgresql://one/work?port=7", (("one", 7),)),
    ],
)
@pytest.mark.posix("Unix sockets")
def test_host_and_port_parameters_override_the_address(url, addresses):
    assert link_of(url, {}).addresses == addresses


def test_a_login_may_have_an_unescaped_at_sign():
    found = link_of("postgresql://me@server:p@ss+w%2Fd@db/work", {}).driver_parameters
    assert (found["user"], found["password"]) == ("me@server", "p@ss+w/d")


def test_channel_binding_from_the_environment_counts():
    assert link_of("postgresql://db/work", {"PGCHANNELBINDING": "require"}).sslmode == "verify-full"


@pytest.mark.parametrize(
    ("rest", "rule"),
    [
        ("db/work?gssencmode=require", "gssencmode must be one of disable, prefer"),
        ("db/work?require_auth=scram-sha-256", "unknown option 'require_auth'"),
        ("db/work?channel_binding=require&sslmode=disable", "needs TLS"),
        ("/work?channel_binding=require&host=/run/postgresql", "needs TLS"),
        ("db/work?sslnegotiation=direct", "needs TLS"),
        ("db/work?channel_binding=yes", "channel_binding must be one of"),
        ("db/work?sslmode=required", "sslmode must be one of"),
        ("db/work?sslmode=verify-full&sslmode=disable", "sslmode is given twice"),
        ("db/work?sslmode=verify-full&ssl=false", "sslmode is given twice"),
        ("db/work?target_session_attrs=standby", "target_session_attrs must be one of"),
        ("db/work?connect_timeout=soon", "connect_timeout must be a whole number"),
        ("db/work?keepalives_count=1000", "up to 127"),
        ("db/work?pgbouncer=true&pooler=off", "must not differ"),
        ("db/work?pgbouncer=maybe", "true or false"),
        ("db/work?direct_url=postgresql://db/work?gssencmode=require", "direct_url.*gssencmode"),
        ("db:port/work", "the port must be a number"),
    ],
)
def test_a_parameter_that_cannot_be_applied_is_refused(rest, rule):
    with pytest.raises(errors.InvalidInput, match=rule) as raised:
        store_for(f"postgresql://me:s3cret@{rest}")
    assert "s3cret" not in str(raised.value)


@pytest.mark.parametrize("scheme", ["postgresql", "valkey"])
@pytest.mark.parametrize("password", ["s3c/ret", "s3c?ret", "s3c#ret", "s3c[ret"])
def test_an_unescaped_password_is_refused_and_not_shown(scheme, password):
    with pytest.raises(errors.InvalidInput, match="percent-encoded") as raised:
        store_for(f"{scheme}://me:{password}@db/0")
    assert "s3c" not in str(raised.value)
