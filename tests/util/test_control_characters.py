"""A backslash of a Windows path that has become a control character is refused wherever a setting is read."""

import pytest

from flowfabric.errors import InvalidInput
from flowfabric.server.auth import read_tokens_and_users
from flowfabric.settings import EVERYTHING, read_file, read_values
from flowfabric.stores.urls import store_for

ADVICE = r"has a control character.*Write a path with / in place of \\"


@pytest.mark.parametrize("letter", "btnfr")
@pytest.mark.parametrize(
    "line", ['url = "sqlite:///s3cret\\{}x.db"', 'tokens = "\\{}x"', 'lanes = ["a", "b\\{}c"]']
)
def test_a_settings_file_is_refused_with_the_key(tmp_path, line, letter):
    (file := tmp_path / "settings.toml").write_text(line.format(letter))
    with pytest.raises(InvalidInput, match=f"settings.toml: {line.split()[0]} {ADVICE}") as refused:
        read_file(file)
    assert "s3cret" not in str(refused.value)


@pytest.mark.parametrize("fields", [r'name = "CORP\nina"', 'name = "ada"\n' + r'namespace = "a\tb"'])
def test_a_tokens_file_is_refused(tmp_path, fields):
    (file := tmp_path / "tokens.toml").write_text(f"[[user]]\n{fields}")
    with pytest.raises(InvalidInput, match=ADVICE):
        read_tokens_and_users(file)


def test_a_variable_and_a_flag_are_refused():
    with pytest.raises(InvalidInput, match=f"FF_TOKENS_FILE {ADVICE}"):
        read_values(EVERYTHING, {}, {"FF_TOKENS_FILE": "etc\tokens.toml"}, {})
    with pytest.raises(InvalidInput, match=f"--url {ADVICE}"):
        read_values(EVERYTHING, {"url": "sqlite:///data\flows.db"}, {}, {})


@pytest.mark.parametrize("url", ["sqlite:///data\flows.db", "valkeys://:s3cret@host?ca_file=C:\root.pem"])
def test_a_url_in_the_code_is_refused(url):
    with pytest.raises(InvalidInput, match=ADVICE) as refused:
        store_for(url)
    assert "s3cret" not in str(refused.value)


def test_backslashes_and_harmless_line_breaks_are_read(tmp_path):
    (file := tmp_path / "settings.toml").write_text(
        r"""url = 'sqlite:///data\flows.db'
        tokens = "etc\\tokens.toml"
        token = "from a file\r\n"
        lanes = """
        '"""\n  mail,\n\tvideo\n"""'
    )
    values = read_values(EVERYTHING, {}, {"FF_ALLOWED_HOSTS": "a,\nb\n"}, read_file(file))
    assert [values[name] for name in ("url", "tokens", "token", "lanes", "allowed_hosts")] == [
        r"sqlite:///data\flows.db", r"etc\tokens.toml", "from a file", ("mail", "video"), ("a", "b"),
    ]  # fmt: skip
