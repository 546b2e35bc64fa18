"""Examples for common tasks, which ``--help`` prints where a newcomer would look for them."""

import argparse
from typing import Final
lazy import textwrap

COMMON_TASKS: Final = """\
common tasks:
  learn to write handlers     flowfabric docs essentials
  find a customer's runs      flowfabric list --tag customer=acme
  see one run                 flowfabric show --key order-4711
  find who did what           flowfabric log
  open runs in a spreadsheet  flowfabric export --format spreadsheet > runs.csv
  end the wait for a retry    flowfabric run-now --failing
  replay failed runs          flowfabric replay --state failed --since 1d
  get an alert for a failure  flowfabric kinds --help"""

COMMAND_GROUPS: Final = {
    "develop": "init dev docs check debug openapi completion",
    "start work": "worker submit flow schedule",
    "inspect a run": "show explain steps logs tail note",
    "search and report": "list kinds cost export events log",
    "answer a run": "approvals approve refuse signal ask link token",
    "stop and repair runs": "cancel pause unpause run-now replay fork waive delete",
    "limit and route work": "budget quota lock lane workers declarations",
    "serve over HTTP": "server new-token keys",
    "maintain the store": "migrate backup copy audit retention sweep-blobs",
}
"""The commands by task, as ``flowfabric --help`` lists them."""

_ALERTS: Final = """\
alerts for a handler's first failure:
  A failure hook is a handler that is submitted for every run that ends
  without success, from the first on. Let it send your mail or chat message:
    from flowfabric import Failure
    @ff.handler
    async def notify(failure: Failure) -> None:
        if failure.state in ("failed", "expired"): ...  # not if cancelled
    @ff.handler(on_failure=notify)
    async def invoice(task: Task, order_id: int) -> None: ...
  `submit` and `schedule create` set the hook with --on-failure notify.

  With Prometheus, start workers and servers with --metrics-listen, and alert on
    sum by (kind) (increase(
      ff_execution_ended_total{outcome=~"failed|expired"}[5m])) > 0
  The rule in deploy/alerts.yaml waits until 5% of a handler's runs fail."""

EPILOGS: Final = {
    "copy": """\
example:
  flowfabric copy --url sqlite:///work.db postgresql://shop@db.internal/shop

Stop all processes that use the source first. After an interruption, repeat the
same command.""",
    "debug": """\
examples:
  flowfabric debug app:ff --key order-4711 --pdb
  flowfabric debug app:ff --key order-4711 --save order.json
  flowfabric debug app:ff --from order.json

Code between steps does run, and the handler's dependencies are opened, as in
`check`. The exit code is 1 if the code does not fit the journal, 2 if the run
cannot be followed, and otherwise 0, however the run ended.""",
    "list": """\
examples:
  flowfabric list --tag customer=acme
  flowfabric list --kind invoice --state failed --since 1w
  flowfabric list --failure "out of paper" --since 2026-12-26
  flowfabric list --contains ada@example.org --since 2w --until 1w

A run gets its tags from `submit --tag`, `tags=` or `task.set_tags`; `show`
prints them. --contains reads every run that the other options select.""",
    "export": """\
examples:
  flowfabric export --format spreadsheet --tag customer=acme > runs.csv
  flowfabric export --state failed --since 1d > failures.jsonl

In a spreadsheet, ' precedes text that would be read as a formula, a number or
a date, such as =1+1 or 007.""",
    "log": """\
examples:
  flowfabric log
  flowfabric log --key order-4711
  flowfabric log --follow

The actor is the name of the API token or signed-in user, an app's actor=, or the
user name of a command that opens the store itself. The reason is the note that
was given with --because.""",
    "completion": """\
Save the script, and save it again after an upgrade:
  flowfabric completion bash > ~/.flowfabric.bash
  flowfabric completion zsh > ~/.flowfabric.zsh

Then load it:
  source ~/.flowfabric.bash        # in ~/.bashrc
  eval "$(<~/.flowfabric.zsh)"     # in ~/.zshrc, after compinit""",
    "kinds": _ALERTS,
    "worker": _ALERTS,
    "server": _ALERTS,
}
"""The text after the options of a subcommand."""


class GuideFormatter(argparse.HelpFormatter):
    """A help formatter that wraps descriptions, but keeps the layout of a text with several lines."""

    def _fill_text(self, text: str, width: int, indent: str) -> str:
        return textwrap.indent(text, indent) if "\n" in text else super()._fill_text(text, width, indent)


class OverviewFormatter(GuideFormatter):
    """The formatter of ``flowfabric --help``, which lists the commands by task."""

    def _format_action(self, action: argparse.Action) -> str:
        if action.nargs != argparse.PARSER:
            return super()._format_action(action)
        entries = {one.dest: self._format_action(one) for one in self._iter_indented_subactions(action)}
        return "\n".join(
            f"  {task}:\n" + "".join(entries[name] for name in names.split())
            for task, names in COMMAND_GROUPS.items()
        )
