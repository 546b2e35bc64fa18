"""`completion`, whose script runs in a real shell."""

import subprocess
import sys

import pytest

from flowfabric.cli import main

COMPLETIONS = {
    "expl": "explain",
    "--json expl": "explain",
    "list --held": "--held-back",
    "list --open --state fai": "failed",
    "schedule backf": "backfill",
    "schedule create --cr": "--cron",
    "schedule list --cr": "",
    "approvals rev": "revoke",
    "backup scr": "script",
}


def test_without_the_extra_the_error_says_what_to_install(monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "shtab", None)
    assert main(["completion", "bash"]) == 2
    printed = capsys.readouterr()
    assert not printed.out
    assert "shtab is not installed. Install the completion extra" in printed.err


@pytest.mark.library
def test_zsh_gets_its_own_script(capsys):
    assert main(["completion", "zsh"]) == 0
    assert capsys.readouterr().out.startswith("#compdef flowfabric\n")


@pytest.mark.subprocess
def test_bash_completes_commands_actions_options_choices_and_files(tmp_path, capsys):
    assert main(["completion", "bash"]) == 0
    lines = [
        f"COMP_WORDS=(flowfabric {typed}); COMP_CWORD={len(typed.split())}; _shtab_flowfabric\n"
        'echo "${COMPREPLY[*]}"'
        for typed in COMPLETIONS
    ]
    (tmp_path / "script").write_text("\n".join([capsys.readouterr().out, *lines]))
    printed = subprocess.check_output(["bash", "script"], cwd=tmp_path, text=True, timeout=30)
    assert dict(zip(COMPLETIONS, printed.splitlines(), strict=True)) == COMPLETIONS
