"""Files as editors, shells and spreadsheets save them."""

from pathlib import Path

import pytest

from flowfabric.errors import InvalidInput
from flowfabric.util.textfiles import read_text, read_toml

TEXT = 'name = "Zoë"\n'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
def test_a_file_is_read_in_the_encoding_that_it_names(tmp_path: Path, encoding: str) -> None:
    file = tmp_path / "settings.toml"
    file.write_bytes(TEXT.encode(encoding))
    assert read_text(file) == TEXT
    assert read_toml(file) == {"name": "Zoë"}


@pytest.mark.parametrize(
    ("data", "told"),
    [
        (("a = 1\n" + TEXT).encode("cp1252"), "line 2 is not valid UTF-8. Save it as UTF-8"),
        (TEXT.encode("utf-16-le"), "has NUL bytes and looks like UTF-16"),
        (b"\xff\xfea", "line 1 is not valid UTF-16"),
        (b"a = 1\nb\n", "at line 2"),
        (b"\r\n ", "is empty, perhaps because of a full disk or a failed template"),
    ],
)
def test_an_invalid_file_is_reported_with_its_name_and_line(tmp_path: Path, data: bytes, told: str) -> None:
    file = tmp_path / "settings.toml"
    file.write_bytes(data)
    with pytest.raises(InvalidInput, match=told) as refused:
        read_toml(file)
    assert str(file) in str(refused.value)


def test_a_file_that_is_not_there_is_named(tmp_path: Path) -> None:
    with pytest.raises(InvalidInput, match=r"absent\.toml cannot be read: No such file"):
        read_text(tmp_path / "absent.toml")


@pytest.mark.parametrize("folder", ["Users", "work"])
def test_a_windows_path_in_toml_gets_advice(tmp_path, folder):
    (file := tmp_path / "settings.toml").write_text(f'url = "sqlite:///C:\\{folder}"')
    with pytest.raises(InvalidInput, match="Write a path with /"):
        read_toml(file)
