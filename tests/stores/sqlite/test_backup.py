"""Copying a file that is in use, and replacing the file of an open store."""

import asyncio
import shutil
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import apsw
import pytest

from flowfabric import errors
from flowfabric.stores.sqlite import SqliteStore, back_up, migrate
from flowfabric.stores.sqlite.driver import ApswDriver, Driver, StandardDriver
from flowfabric.stores.sqlite.schema import LEAP
from tests.stores.builders import commit, counter, creation, event, payload, record_of, version_of

pytestmark = pytest.mark.slow


def silent(left: int, pages: int) -> None:
    """Whoever does not want to know how far the copy is."""


def move(source: Path, target: str) -> None:
    """Put a file in the place of another one."""
    source.rename(target)


def remove(*paths: str) -> None:
    """Remove what is there of these files."""
    for path in paths:
        Path(path).unlink(missing_ok=True)


def names(folder: Path, pattern: str) -> list[str]:
    """The names of files in a folder."""
    return [path.name for path in folder.glob(pattern)]


def content_of(path: str | Path) -> bytes | None:
    """What a file holds; None if there is none."""
    return Path(path).read_bytes() if Path(path).exists() else None


class NewStandardDriver(StandardDriver):
    """The standard library's driver with a SQLite that may share a file."""

    def __init__(self) -> None:
        super().__init__()
        self.version = (3, 51, 3)


@pytest.fixture(params=[ApswDriver, NewStandardDriver])
def driver(request: pytest.FixtureRequest) -> Driver:
    """Both drivers, as they may share a file."""
    made: Driver = request.param()
    return made


class TestBackup:
    async def test_a_backup_is_a_snapshot_of_a_file_that_is_being_written(
        self, open_store: Any, path: str, tmp_path: Path, driver: Driver
    ) -> None:
        store = await open_store(driver=driver)
        await store.commit(creation(payload(data=b"x" * 16_000_000)))
        target, seen = str(tmp_path / "copy.db"), []
        copying = asyncio.create_task(
            asyncio.to_thread(back_up, path, target, lambda left, _: seen.append(left), driver)
        )
        written = 0
        while not copying.done():
            await store.commit(creation(counter(2 * written), counter(2 * written + 1)))
            written += 1
        await copying
        assert len(seen) > 2
        assert seen == sorted(seen, reverse=True)
        copy = SqliteStore(target, driver=driver)
        await copy.open()
        kept = len(await copy.list_keys("stream/", limit=100_000))
        assert kept % 2 == 0
        assert kept < 2 * written
        await copy.close()

    async def test_a_backup_overwrites_no_file(self, open_store: Any, path: str, tmp_path: Path) -> None:
        await open_store()
        target = tmp_path / "copy.db"
        target.write_text("mine")
        with pytest.raises(errors.Conflict, match="exists already"):
            back_up(path, str(target), silent)
        target.unlink()

        def be_faster(left: int, pages: int) -> None:
            target.write_text("mine")

        with pytest.raises(errors.Conflict, match="exists already"):
            back_up(path, str(target), be_faster)
        assert target.read_text() == "mine"
        assert names(tmp_path, "*partial*") == []

    async def test_an_interrupted_backup_leaves_no_file(
        self, open_store: Any, path: str, tmp_path: Path
    ) -> None:
        store = await open_store()
        await store.commit(creation(payload(data=b"x" * 16_000_000)))

        def interrupt(left: int, pages: int) -> None:
            raise KeyboardInterrupt

        with pytest.raises(KeyboardInterrupt):
            back_up(path, str(tmp_path / "copy.db"), interrupt)
        assert names(tmp_path, "copy*") == []

    async def test_a_damaged_file_gives_none(self, open_store: Any, path: str, tmp_path: Path) -> None:
        store = await open_store()
        await store.commit(commit(rows_added=[("due", "a", 1, "x")]))
        store._file.writer.run("PRAGMA writable_schema = 1")
        store._file.writer.run("DELETE FROM sqlite_master WHERE name = 'ff_log_topic'")
        with pytest.raises(errors.StoreCorrupt, match="damaged"):
            back_up(path, str(tmp_path / "copy.db"), silent)
        assert names(tmp_path, "copy*") == []

    def test_a_users_table_may_have_a_custom_collation(self, path: str, tmp_path: Path) -> None:
        migrate(path)
        connection = apsw.Connection(path)
        connection.create_collation("by_length", lambda first, second: len(first) - len(second))
        connection.execute("CREATE TABLE mine (a COLLATE by_length UNIQUE); INSERT INTO mine VALUES ('a')")
        connection.close()
        back_up(path, str(tmp_path / "copy.db"), silent)
        assert names(tmp_path, "copy*") == ["copy.db"]

    def test_a_backup_has_the_permissions_of_the_original(self, path: str, tmp_path: Path) -> None:
        migrate(path)
        Path(path).chmod(0o600)
        back_up(path, str(tmp_path / "copy.db"), silent)
        assert (tmp_path / "copy.db").stat().st_mode & 0o777 == 0o600

    async def test_after_a_restore_no_version_or_event_number_is_reused(
        self, open_store: Any, path: str, tmp_path: Path
    ) -> None:
        store = await open_store()
        await store.commit(commit(events=[event(1)]))
        back_up(path, str(tmp_path / "copy.db"), silent)
        await store.commit(commit(changes=creation(counter()).changes, events=[event(2)]))
        lost, cursor = await version_of(store, counter().key), await store.last_event()
        await store.close()
        move(tmp_path / "copy.db", path)
        await store.open()
        await store.commit(commit(changes=creation(counter()).changes, events=[event(3)]))
        assert await version_of(store, counter().key) > lost + LEAP - 10
        assert [found.event for found in await store.read_events(cursor)] == [event(3)]

    async def test_a_second_restore_reuses_no_number_and_no_log_of_the_first(
        self, open_store: Any, path: str, tmp_path: Path, driver: Driver
    ) -> None:
        store = await open_store(driver=driver)
        for copy in (tmp_path / "sunday.db", tmp_path / "monday.db"):
            back_up(path, str(copy), silent, driver)
            for number in range(2):
                cursor = await store.last_event()
                await store.close()
                shutil.copyfile(copy, path)
                await store.open()
                await store.commit(commit(events=[event(number)]))
                assert [found.event for found in await store.read_events(cursor)] == [event(number)]
        shutil.copyfile(f"{path}-wal", tmp_path / "log")
        await store.close()
        shutil.copyfile(copy, path)
        move(tmp_path / "log", f"{path}-wal")
        with pytest.raises(errors.StoreCorrupt, match="do not fit together"):
            await SqliteStore(path).open()


class TestAnotherFileOfThatName:
    """It is put there while the store is open."""

    @pytest.mark.parametrize("how", ["moved", "removed", "overwritten"])
    async def test_a_replaced_file_is_noticed_and_left_unchanged(
        self, open_store: Any, path: str, tmp_path: Path, how: str
    ) -> None:
        store = await open_store()
        await store.commit(creation(counter(1)))
        copy = tmp_path / "copy.db"
        back_up(path, str(copy), silent)
        await store.commit(creation(counter(2)))
        content = None if how == "removed" else content_of(copy)
        match how:
            case "moved":
                move(copy, path)
            case "removed":
                remove(path)
            case _:
                shutil.copyfile(copy, path)
        for call in (store.commit(creation(counter(3))), store.load([counter().key]), store.attest()):
            with pytest.raises(errors.StoreReplaced, match="while it was open"):
                await call
        await store.close()
        assert content_of(path) == content

    async def test_a_users_own_tables_and_version_are_left_to_the_user(
        self, open_store: Any, path: str, tmp_path: Path
    ) -> None:
        store = await open_store()
        connection = ApswDriver().connect(path)
        for number in range(3):
            connection.run(f"CREATE TABLE mine_{number} (a)")
            connection.run(f"PRAGMA user_version = {7 + number}")
            connection.rows("PRAGMA wal_checkpoint(TRUNCATE)")
            await store.commit(creation(counter(number)))
        back_up(path, str(tmp_path / "copy.db"), silent)
        copy = ApswDriver().connect(str(tmp_path / "copy.db"))
        assert copy.rows("PRAGMA user_version") == [(9,)]
        for closing in (connection, copy):
            closing.close()

    async def test_a_process_may_go_to_another_folder(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.chdir(tmp_path)
        store = SqliteStore("work.db")
        await store.open()
        monkeypatch.chdir("/")
        await store.commit(creation(counter()))
        await store.close()

    async def test_a_store_that_only_waits_notices_a_removed_file(self, open_store: Any, path: str) -> None:
        store = await open_store()
        remove(path)
        with pytest.raises(errors.StoreReplaced, match="removed"):
            await store.wait_for_change(60_000)

    @pytest.mark.parametrize("is_backup", [True, False])
    async def test_the_log_of_the_one_before_is_not_taken_for_its_own(
        self, open_store: Any, path: str, tmp_path: Path, is_backup: bool
    ) -> None:
        store = await open_store()

        async def go_on(first: int, last: int) -> None:
            for number in range(first, last):
                await store.commit(creation(counter(number), payload(number, b"x" * 10_000)))

        await go_on(0, 50)
        store._file.writer.run("PRAGMA wal_checkpoint(TRUNCATE)")
        earlier, log = tmp_path / "earlier", tmp_path / "log"
        if is_backup:
            back_up(path, str(earlier), silent)
        else:
            shutil.copyfile(path, earlier)
            await go_on(50, 70)
            store._file.writer.run("PRAGMA wal_checkpoint(TRUNCATE)")
        await go_on(70, 80)
        shutil.copyfile(f"{path}-wal", log)
        await store.close()
        move(earlier, path)
        move(log, f"{path}-wal")
        with pytest.raises(errors.StoreCorrupt, match=r"do not fit together.*move .*-wal"):
            await store.open()
        remove(f"{path}-wal", f"{path}-shm")
        await store.open()
        assert len(await store.list_keys("stream/")) == 50

    async def test_an_old_log_is_refused_through_a_symbolic_link(
        self, open_store: Any, path: str, tmp_path: Path
    ) -> None:
        store = await open_store()
        back_up(path, str(tmp_path / "copy.db"), silent)
        await store.commit(creation(counter()))
        shutil.copyfile(f"{path}-wal", tmp_path / "log")
        await store.close()
        shutil.copyfile(tmp_path / "copy.db", path)
        move(tmp_path / "log", f"{path}-wal")
        link = tmp_path / "link.db"
        link.symlink_to(path)
        with pytest.raises(errors.StoreCorrupt, match=r"move \S*work.db-wal"):
            await SqliteStore(str(link)).open()
        with pytest.raises(errors.StoreCorrupt, match=r"move \S*work.db-wal"):
            migrate(str(link))
        assert content_of(path) == content_of(tmp_path / "copy.db")

    async def test_a_folder_that_was_copied_as_a_whole_has_its_log(
        self, open_store: Any, path: str, tmp_path: Path
    ) -> None:
        store = await open_store()
        await store.commit(creation(counter(count=7)))
        shutil.copytree(tmp_path, tmp_path / "elsewhere")
        moved = SqliteStore(str(tmp_path / "elsewhere" / "work.db"))
        await moved.open()
        assert (await record_of(moved, counter().key)).frame_count == 7
        await moved.close()


async def test_a_backup_into_a_missing_folder_says_what_to_do(open_store, path, tmp_path):
    await open_store()
    with pytest.raises(errors.StoreUnusable, match="writable directory"):
        back_up(path, str(tmp_path / "missing" / "copy.db"), progress=silent)


def test_an_empty_file_gives_no_backup(tmp_path):
    (tmp_path / "empty.db").touch()
    with pytest.raises(errors.StoreUnusable, match="nothing to copy"):
        back_up(str(tmp_path / "empty.db"), str(tmp_path / "copy.db"), progress=silent)
    assert names(tmp_path, "*copy*") == []


async def test_a_backup_needs_no_hard_links(open_store, path, tmp_path, monkeypatch):
    await open_store()
    back_up(path, str(tmp_path / "linked.db"), progress=silent)
    monkeypatch.setattr("os.link", Mock(side_effect=PermissionError))
    back_up(path, str(tmp_path / "copy.db"), progress=silent)
    assert names(tmp_path, "*copy*") == ["copy.db"]
    assert len(content_of(tmp_path / "copy.db")) == len(content_of(tmp_path / "linked.db"))
