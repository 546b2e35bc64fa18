"""Opening a server: accepted and refused ones, and the reported durability."""

import re
import signal
import socket
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from hiredis import ReplyError

from flowfabric import errors
from flowfabric.stores.clock import StoreClock
from flowfabric.stores.urls import store_for
from flowfabric.stores.valkey import Settings, ValkeyStore
from flowfabric.stores.valkey import library as library_module
from flowfabric.stores.valkey.client import Client
from flowfabric.stores.valkey.errors import connection_error, server_error
from flowfabric.stores.valkey.library import library
from flowfabric.stores.valkey.preflight import attest, store_format, warn_of_risks
from tests.stores.builders import counter, creation, record_of, version_of
from tests.support.ports import free_port
from tests.support.valkey import Server, cluster, is_redis, server


async def refused(store: ValkeyStore, error: type[Exception], words: str) -> None:
    """Opening fails, says why, and leaves no connection open."""
    with pytest.raises(error, match=words):
        await store.open()
    with pytest.raises(errors.StoreUnreachable, match="is not open"):
        await store.now()


@pytest.fixture
async def store(tmp_path: Path) -> AsyncIterator[ValkeyStore]:
    """An open store."""
    made = server().store(tmp_path)
    await made.open()
    yield made
    await made.close()


class TestDurability:
    @pytest.mark.server
    @pytest.mark.parametrize(
        ("configured", "level"),
        [
            (("no", "always", "no"), "D0"),
            (("yes", "no", "no"), "D1"),
            (("yes", "everysec", "no"), "D1"),
            (("yes", "always", "yes"), "D1"),
            (("yes", "always", "no"), "D2"),
        ],
    )
    async def test_the_append_only_file_decides(
        self, spare: Server, tmp_path: Path, configured: tuple[str, str, str], level: str
    ) -> None:
        appendonly, appendfsync, rewriting = configured
        spare.configure("appendfsync", appendfsync)
        spare.configure("no-appendfsync-on-rewrite", rewriting)
        spare.configure("appendonly", appendonly)
        store = spare.store(tmp_path, durability="D0")
        durability = await store.open()
        await store.close()
        assert (durability.level, durability.store) == (level, "valkey")
        assert durability.settings["appendfsync"] == appendfsync
        assert durability.settings["maxmemory-policy"] == "noeviction"

    @pytest.mark.server
    async def test_more_than_it_gives_is_refused(self, tmp_path: Path) -> None:
        store = server().store(tmp_path, durability="D2")
        await refused(store, errors.StoreUnusable, "level D1, but D2 is required.*appendfsync=no")

    @pytest.mark.server
    async def test_memory_alone_is_refused_by_default(self, spare: Server, tmp_path: Path) -> None:
        spare.configure("appendonly", "no")
        store = spare.store(tmp_path, durability=None)
        await refused(store, errors.StoreUnusable, "level D0, but D2 is required")

    @pytest.mark.server
    @pytest.mark.parametrize("servers", [server, cluster])
    async def test_a_new_store_needs_d2_or_the_lower_level_in_its_url_and_an_existing_one_opens(
        self, servers: Callable[[], Any], tmp_path: Path
    ) -> None:
        unstated = servers().store(tmp_path, durability=None)
        await refused(unstated, errors.StoreUnusable, r"Set `appendfsync always`, or add \?durability=D1 ")
        assert await store_format(unstated.settings) is None
        for store in servers().store(tmp_path, durability="D1"), unstated:
            assert (await store.open()).level == "D1"
            await store.close()

    @pytest.mark.server
    async def test_one_refusal_names_all_that_a_server_lacks(self, spare: Server, tmp_path: Path) -> None:
        spare.configure("appendonly", "no")
        spare.configure("no-appendfsync-on-rewrite", "yes")
        spare.configure("maxmemory-policy", "allkeys-lru")
        store = spare.store(tmp_path, durability=None)
        with pytest.raises(errors.StoreUnusable, match=r"\?durability=D0") as refusal:
            await store.open()
        for name, value in re.findall(r"`(\S+) (\S+)`", str(refusal.value)):
            spare.configure(name, value)
        assert (await store.open()).level == "D2"
        await store.close()

    @pytest.mark.server
    async def test_a_server_that_evicts_is_refused_even_at_the_lowest_level(
        self, spare: Server, tmp_path: Path
    ) -> None:
        spare.configure("maxmemory-policy", "allkeys-lru")
        await refused(
            spare.store(tmp_path, durability="D0"), errors.StoreUnusable, "maxmemory-policy=allkeys-lru"
        )

    @pytest.mark.server
    async def test_fewer_replicas_than_are_waited_for_are_refused(self, tmp_path: Path) -> None:
        store = server().store(tmp_path, replicas=1)
        await refused(store, errors.StoreUnusable, "has 0 replicas, but commits must wait for 1")


class TestHiddenConfig:
    """Hosted services rename ``CONFIG``, or deny it."""

    @pytest.fixture(params=["renamed", "denied"])
    def hiding(self, request: pytest.FixtureRequest) -> Iterator[Callable[..., Server]]:
        with ExitStack() as stack:

            def start(**settings: str) -> Server:
                renamed = {"rename_command": "CONFIG hidden-config"} if request.param == "renamed" else {}
                made = Server(**settings, **renamed)
                stack.callback(made.remove)
                if request.param == "denied":
                    assert made.ask("ACL", "SETUSER", "default", "-config") == b"+OK"
                return made

            yield start

    @pytest.mark.server
    async def test_a_server_that_hides_its_settings_opens_with_the_level_in_the_url(
        self, hiding: Callable[..., Server]
    ) -> None:
        made = hiding()
        await refused(
            store_for(made.url(durability=None)),
            errors.StoreUnusable,
            r"CONFIG GET, or state .*durability=D1",
        )
        for level in ("D0", "D1", "D2"):
            store = store_for(made.url(durability=level, prefix=level.lower()))
            durability = await store.open()
            await store.commit(creation(counter()))
            assert (durability.level, durability.settings["appendfsync"]) == (level, "hidden")
            assert await store.attest() == durability
            await store.close()

    @pytest.mark.server
    async def test_settings_that_info_shows_are_still_checked(self, hiding: Callable[..., Server]) -> None:
        evicting, forgetful = hiding(maxmemory_policy="volatile-lru"), hiding(appendonly="no")
        await refused(store_for(evicting.url(durability="D0")), errors.StoreUnusable, "evicts keys")
        await refused(store_for(forgetful.url(durability="D1")), errors.StoreUnusable, "gives .* level D0")


class FakeClient(Client):
    """Answers INFO with what the test says."""

    def __init__(self, **info: str) -> None:
        super().__init__(Settings())
        fitting = {"valkey_version": "9.1.2", "server_mode": "standalone", "role": "master"}
        self._info = {**fitting, "connected_slaves": "0", **info}

    async def read_everywhere(self, *commands: Any) -> list[tuple[str, list[Any]]]:
        if commands[0][0] == "CONFIG":
            return [("valkey://host", [[b"maxmemory-policy", b"noeviction"]])]
        lines = (f"{name}:{value}" for name, value in self._info.items())
        return [("valkey://host", ["\r\n".join(lines).encode()])]


class TestRefusals:
    @pytest.mark.parametrize(
        ("info", "error", "words"),
        [
            ({"valkey_version": ""}, errors.StoreUnusable, "is not a Valkey server"),
            ({"valkey_version": "7.2.5"}, errors.StoreUnusable, r"Valkey 7\.2\.5; 8 or newer"),
            ({"valkey_version": "", "redis_version": "6.2.4"}, errors.StoreUnusable, r"Redis 6\.2\.4; 7 or"),
            ({"valkey_version": "unstable"}, errors.StoreUnusable, "'unstable', which is not a number"),
            ({"valkey_version": "²"}, errors.StoreUnusable, "which is not a number"),
            ({"server_mode": "cluster"}, errors.StoreUnusable, "part of a cluster"),
            ({"role": "slave"}, errors.StoreUnreachable, "Connect to the primary"),
        ],
    )
    async def test_a_server_that_does_not_fit(
        self, info: dict[str, str], error: type[Exception], words: str
    ) -> None:
        with pytest.raises(error, match=words):
            await attest(FakeClient(**info), "D0")

    @pytest.mark.server
    async def test_one_server_of_a_cluster_that_speaks_as_redis_does(self, tmp_path: Path) -> None:
        as_redis = {} if is_redis() else {"extended_redis_compatibility": "yes"}
        one = Server(cluster_enabled="yes", port=str(free_port()), **as_redis)
        try:
            await refused(one.store(tmp_path), errors.StoreUnusable, "part of a cluster")
        finally:
            one.remove()

    @pytest.mark.posix("Unix sockets")
    async def test_a_server_that_is_not_there(self, tmp_path: Path) -> None:
        store = ValkeyStore(Settings(socket=str(tmp_path / "none"), password="s3cret"))
        with pytest.raises(errors.StoreUnreachable) as raised:
            await store.open()
        assert "s3cret" not in f"{raised.value}{raised.value!r}{store.settings!r}"

    @pytest.mark.server
    async def test_a_password_that_is_missing_or_wrong(self, spare: Server, tmp_path: Path) -> None:
        spare.configure("requirepass", "s3cret")
        await refused(spare.store(tmp_path), errors.StoreUnusable, "answered NOAUTH. Put user and password")
        wrong = spare.store(tmp_path, password="guess")
        await refused(wrong, errors.StoreUnusable, "answered WRONGPASS")
        right = spare.store(tmp_path, username="default", password="s3cret")
        await right.open()
        await right.close()

    @pytest.mark.server
    async def test_a_server_that_takes_no_more_connections(self, spare: Server, tmp_path: Path) -> None:
        spare.configure("maxclients", "2")
        with socket.socket(socket.AF_UNIX) as one, socket.socket(socket.AF_UNIX) as two:
            one.connect(spare.socket)
            two.connect(spare.socket)
            await refused(spare.store(tmp_path), errors.StoreUnreachable, "accepts (no )?more connections")

    @pytest.mark.server
    @pytest.mark.slow
    async def test_a_server_that_became_a_replica_does_not_answer_from_the_past(
        self, spare: Server, store: ValkeyStore, tmp_path: Path
    ) -> None:
        other = spare.store(tmp_path)
        await other.open()
        await other.commit(creation(counter()))
        spare.ask("REPLICAOF", "127.0.0.1", str(server().listen()))
        for call in (other.load([counter().key]), other.commit(creation(counter(2))), other.last_event()):
            with pytest.raises(errors.StoreUnreachable, match="It is a replica"):
                await call
        spare.ask("REPLICAOF", "NO", "ONE")
        assert await other.now() > 0
        await other.close()

    @pytest.mark.server
    async def test_a_layout_of_a_newer_program(self, store: ValkeyStore, tmp_path: Path) -> None:
        await store._client.write(0, ("HSET", store._shards.home.state, "layout", 99))
        await refused(
            server().store(tmp_path), errors.StoreUnusable, "written by a newer version of FlowFabric"
        )

    @pytest.mark.server
    async def test_a_clock_that_a_test_has_moved(self, store: ValkeyStore, tmp_path: Path) -> None:
        await store.set_clock_offset(5_000)
        await refused(server().store(tmp_path), errors.StoreUnusable, "shifted by 5000 ms in a test")
        allowed = ValkeyStore(store.settings, allow_clock_offset=True)
        await allowed.open()
        await allowed.close()


class TestWarnings:
    @pytest.mark.parametrize(
        ("settings", "version", "words"),
        [
            (Settings(host="db.example"), "9.1.2", "can be intercepted"),
            (Settings(host="192.0.2.1"), "9.1.2", "can be intercepted"),
            (Settings(), "8.0.7", "known security holes.*Upgrade to 8.0.8"),
            (Settings(), "8.1.6", "known security holes.*Upgrade to 8.1.7"),
            (Settings(), "9.0.3", "known security holes.*Upgrade to 9.0.4"),
            (Settings(), "9.1.0-rc1", "known security holes.*Upgrade to 9.1.2"),
        ],
    )
    def test_a_risk_is_told_of(
        self, settings: Settings, version: str, words: str, caplog: pytest.LogCaptureFixture
    ) -> None:
        warn_of_risks(settings, version)
        assert len(caplog.messages) == 1
        assert re.search(words, caplog.messages[0])

    @pytest.mark.parametrize(
        "settings",
        [
            Settings(),
            Settings(host="127.0.0.2"),
            Settings(host="::1"),
            Settings(host="db.example", tls=True),
            Settings(host="db.example", socket="/run/valkey"),
        ],
    )
    def test_no_risk_no_words(self, settings: Settings, caplog: pytest.LogCaptureFixture) -> None:
        for version in ("8.0.8", "8.1.7", "9.0.4", "9.1.2", "9.2.0"):
            warn_of_risks(settings, version)
        assert caplog.messages == []


class TestLifecycle:
    @pytest.mark.server
    async def test_a_store_that_is_not_open_says_so(self, tmp_path: Path) -> None:
        store = server().store(tmp_path)
        for call in (store.now(), store.load(["a/b"]), store.commit(creation(counter()))):
            with pytest.raises(errors.StoreUnreachable, match="is not open"):
                await call
        await store.close()

    @pytest.mark.server
    async def test_opening_an_open_store_is_refused_and_harmless(self, store: ValkeyStore) -> None:
        with pytest.raises(errors.StoreUnusable, match="is open already"):
            await store.open()
        assert await store.now() > 0

    @pytest.mark.server
    async def test_the_time_is_the_servers(self, store: ValkeyStore) -> None:
        [[seconds, _]] = await store._client.read(0, ("TIME",))
        assert 0 <= await store.now() - int(seconds) * 1_000 < 60_000
        store.clock = StoreClock(lambda: 5)
        assert await store.now() == 5

    @pytest.mark.server
    async def test_stores_with_other_prefixes_and_databases_share_nothing(self, tmp_path: Path) -> None:
        first = server().store(tmp_path)
        others = [server().store(tmp_path / "other"), server().store(tmp_path, database=1)]
        for store in (first, *others):
            await store.open()
        await first.commit(creation(counter()))
        assert [await version_of(store, counter().key) for store in others] == [0, 0]
        for store in (first, *others):
            await store.close()

    @pytest.mark.server
    async def test_a_store_opens_though_the_memory_is_full_so_that_its_work_can_end(
        self, spare: Server, tmp_path: Path
    ) -> None:
        for _ in range(2):
            store = spare.store(tmp_path)
            await store.open()
            await store.close()
            spare.configure("maxmemory", "1")
        await refused(spare.store(tmp_path / "new"), errors.StoreFull, "Raise maxmemory")
        spare.ask("FUNCTION", "FLUSH")
        await refused(spare.store(tmp_path), errors.StoreFull, "Raise maxmemory")

    @pytest.mark.server
    @pytest.mark.slow
    async def test_a_killed_server_is_unreachable_and_then_has_everything_it_acknowledged(
        self, spare: Server, tmp_path: Path
    ) -> None:
        store = spare.store(tmp_path)
        await store.open()
        for number in range(20):
            await store.commit(creation(counter(number)))
        spare.stop(signal.SIGKILL)
        for call in (store.now(), store.commit(creation(counter(99))), store.wait_for_change(1)):
            with pytest.raises(errors.StoreUnreachable):
                await call
        spare.start()
        assert await record_of(store, counter(19).key) == counter(19)
        await store.commit(creation(counter(99)))
        assert await store.wait_for_change(10) in (True, False)
        await store.close()


class TestLibrary:
    @pytest.mark.server
    async def test_a_server_that_lost_the_library_is_given_it_again_and_the_commit_succeeds(
        self, spare: Server, tmp_path: Path
    ) -> None:
        store = spare.store(tmp_path)
        await store.open()
        await store.commit(creation(counter(1)))
        spare.ask("FUNCTION", "FLUSH")
        await store.commit(creation(counter(2)))
        assert store._client.reloads == 1
        assert await version_of(store, counter(2).key) == 2
        await store.close()

    @pytest.mark.server
    async def test_a_library_of_another_version_works_beside_this_one(
        self, spare: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        old = spare.store(tmp_path)
        await old.open()
        newer = library().source.replace(library().digest, "0123456789ab")
        assert spare.ask("FUNCTION", "LOAD", newer) == b"$23"
        assert spare.ask("FUNCTION", "LOAD", library().source).startswith(b"-ERR")
        await old.commit(creation(counter()))
        assert old._client.reloads == 0
        await old.close()

    def test_every_script_that_writes_a_counter_skips_lost_numbers(self) -> None:
        """A counter that is written without it would repeat numbers after a failover."""
        counting = re.compile(r"'HSET'[^)]*'(commits|events|put_out)'(?!, retired)", re.DOTALL)
        texts = [path.read_text() for path in Path(library_module.__file__).parent.rglob("*.lua")]
        found = [text for text in texts if counting.search(text)]
        assert found
        assert [text for text in found if "skip_lost_numbers(" not in text] == []

    def test_the_librarys_name_follows_from_its_text(self) -> None:
        assert f"#!lua name={library().name}\n" in library().source
        assert library().function("commit") == f"ff_commit_{library().digest}"


class TestWhatFaultsMean:
    @pytest.mark.parametrize(
        ("answer", "error"),
        [
            ("OOM command not allowed", errors.StoreFull),
            ("MISCONF errors writing to the AOF file", errors.StoreFull),
            ("READONLY you can't write against a read only replica", errors.StoreUnreachable),
            ("LOADING the dataset is in memory", errors.StoreUnreachable),
            ("BUSY a script is running", errors.StoreUnreachable),
            ("REDIRECT host:7000", errors.StoreUnreachable),
            ("UNBLOCKED force unblock", errors.StoreUnreachable),
            ("ERR max number of clients reached", errors.StoreUnreachable),
            ("DENIED Valkey is running in protected mode", errors.StoreUnusable),
            ("ERR unknown command 'FUNCTION'", errors.StoreUnusable),
            ("ERR DB index is out of range", errors.StoreUnusable),
            ("ERR SELECT is not allowed in cluster mode", errors.StoreUnusable),
            ("ERR AUTH <password> called without any password", errors.StoreUnusable),
            ("NOPERM this user may not", errors.StoreUnusable),
            ("WRONGTYPE against the wrong kind", errors.StoreCorrupt),
            ("FFORDER behind", errors.StoreCorrupt),
            ("ERR something secret", errors.StoreError),
        ],
    )
    def test_an_answer_has_one_meaning_and_is_not_quoted(self, answer: str, error: type) -> None:
        found = server_error(ReplyError(answer), "valkey://host")
        assert type(found) is error
        assert answer.partition(" ")[2] not in str(found)

    @pytest.mark.parametrize(
        ("fault", "error"),
        [
            (TimeoutError(), errors.StoreTimeout),
            (ConnectionResetError(), errors.StoreUnreachable),
            (FileNotFoundError("/secret"), errors.StoreUnreachable),
        ],
    )
    def test_after_a_broken_connection_the_outcome_is_unknown(self, fault: Exception, error: type) -> None:
        found = connection_error(fault, "valkey://host")
        assert type(found) is error
        assert "It may have acted" in str(found)
        assert "secret" not in str(found)
