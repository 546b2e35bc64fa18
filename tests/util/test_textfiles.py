"""Files as editors, shells and spreadsheets save them."""

from pathlib import Path

import pytest

from flowfabric.errors import InvalidInput
from flowfabric.util.textfiles import line_of_table, read_toml

TEXT = 'name = "Zoë"\n'


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_concatenated_files_are_read_with_any_line_ending(tmp_path, encoding, newline):
    parts = [f"[[user]]\n{TEXT}", "[[user]]\nname = 'Ada'"]
    file = tmp_path / "tokens.toml"
    file.write_bytes(b"".join(part.replace("\n", newline).encode(encoding) for part in parts))
    assert read_toml(file) == {"user": [{"name": "Zoë"}, {"name": "Ada"}]}
    assert line_of_table(file, "user", 1) == f"{file}, line 3"


@pytest.mark.parametrize(
    ("data", "told"),
    [
        (("a = 1\n" + TEXT).encode("cp1252"), "line 2 is not UTF-8 text. Save the file as UTF-8"),
        *(
            ("a = 1".encode(encoding), "line 1 is not UTF-8 text")
            for encoding in ("utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-32-be")
        ),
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
        read_toml(tmp_path / "absent.toml")


@pytest.mark.parametrize("folder", ["Users", "work"])
def test_a_windows_path_in_toml_gets_advice(tmp_path, folder):
    (file := tmp_path / "settings.toml").write_text(f'url = "sqlite:///C:\\{folder}"')
    with pytest.raises(InvalidInput, match="Write a path with /"):
        read_toml(file)
