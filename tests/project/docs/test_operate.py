"""The metrics, commands, variables, settings and extras that `deploy` names exist."""

import json
import re
import runpy
import shlex
import tomllib
from configparser import ConfigParser
from pathlib import Path

import pytest
import yaml

from flowfabric.cli.exits import USAGE
from flowfabric.cli.parser import parse_arguments
from flowfabric.engine.event_loop import STOP_S
from flowfabric.observability.gauges import GAUGES
from flowfabric.observability.metrics import Metrics
from flowfabric.server.routes import ROUTES
from flowfabric.settings import EVERYTHING, OTHERS, read_file, read_values
from flowfabric.worker import WorkerOptions
from flowfabric.worker.deadline import GRACE_S
from tests.project.docs.pages import name_of
from tests.project.tree import ROOT
from tools import build
from tools.dashboard import PANELS

DEPLOY = ROOT / "deploy"
FILES = [path for path in sorted(DEPLOY.iterdir()) if path.is_file() and path.suffix != ".json"]
GUIDES = sorted((ROOT / "docs").glob("*.md"))
FILES += GUIDES
UNITS = sorted(DEPLOY.glob("*.service"))
PROBE = re.compile(r"9090(/\w+z)\b")


def told() -> set[str]:
    """Every name under which something is scraped."""
    names = set()
    for definition in [*Metrics().definitions, *GAUGES.values()]:
        ends = ("_bucket", "_sum", "_count") if definition.kind == "histogram" else ("",)
        names |= {definition.name + end for end in ends}
    return names


# The dashboard


def test_every_metric_of_the_dashboard_is_told() -> None:
    dashboard = json.loads((DEPLOY / "flowfabric-ops.json").read_text(encoding="utf-8"))
    queries = [target["expr"] for panel in dashboard["panels"] for target in panel["targets"]]
    named = {name for query in queries for name in re.findall(r"\bff_\w+", query)}
    assert named <= told()
    assert (dashboard["uid"], dashboard["refresh"]) == ("flowfabric-ops", "30s")
    assert len(dashboard["panels"]) == len(PANELS)


def test_a_query_asks_for_labels_that_the_metric_has() -> None:
    labels = {one.name: set(one.labels) for one in [*Metrics().definitions, *GAUGES.values()]}
    everywhere = {"job", "instance", "le", "class"}
    for panel in PANELS:
        for query in panel.queries.values():
            known = set().union(
                *(
                    labels[re.sub(r"_(bucket|sum|count)$", "", name) if name not in labels else name]
                    for name in re.findall(r"\bff_\w+", query)
                )
            )
            asked = {label.strip() for by in re.findall(r"by \(([^)]*)\)", query) for label in by.split(",")}
            assert asked <= known | everywhere, query


def test_the_dashboard_shows_every_gauge_of_the_store_that_is_no_detail() -> None:
    shown = " ".join(query for panel in PANELS for query in panel.queries.values())
    details = {"ff_event_log_position", "ff_store_reading_complete"}
    assert [name for name in GAUGES if name not in details and name not in shown] == []


def test_a_dashboard_that_is_stale_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(build, "PAGES", {})
    monkeypatch.setattr(build, "render_scenarios", str)
    monkeypatch.setattr(build, "DASHBOARD", tmp_path / "flowfabric-ops.json")
    assert build.main(["--check"]) == 1
    assert "flowfabric-ops.json is not up to date" in capsys.readouterr().out


SIMILAR = [
    "ff_http_requests_total",
    "ff_http_request_duration_seconds",
    "ff_scanner_cycle_total",
    "ff_scanner_cycle_duration_seconds",
    "ff_cancel_backlog_depth",
    "ff_claim_from_grant_duration_seconds",
    "ff_lease_renewal_total",
    "ff_attempt_outcome_total",
    "ff_worker_at_capacity_total",
    "ff_budget_hit_total",
    "ff_quota_hit_total",
    "ff_edge_group_policy_total",
    "ff_sibling_cancel_dispatched_total",
    "ff_sibling_cancel_disposition_total",
    "ff_sibling_cancel_reconcile_total",
    "ff_shutdown_timeout_total",
    "ff_pending_waitpoint_legacy_token_served_total",
    "ff_backend_unready_boot_total",
]
"""The names that operators of similar engines know."""


def test_every_metric_of_similar_engines_is_told_or_has_an_answer() -> None:
    known = {definition.name for definition in [*Metrics().definitions, *GAUGES.values()]}
    assert set(SIMILAR) == known & set(SIMILAR) | build.NOT_EXPORTED.keys()
    assert not known & build.NOT_EXPORTED.keys()


# Files


@pytest.mark.parametrize("unit", UNITS, ids=lambda unit: unit.name)
def test_a_unit_starts_a_command_that_exists(unit: Path) -> None:
    [line] = re.findall(r"^ExecStart=(.*)$", unit.read_text(encoding="utf-8"), re.MULTILINE)
    program, *words = shlex.split(line.replace("%I", "app:ff"))
    assert Path(program).name == "flowfabric"
    assert parse_arguments(words).config == "/etc/flowfabric/flowfabric.toml"


@pytest.mark.parametrize(
    ("name", "restart", "exception"), [("server", "on-failure", str(USAGE)), ("worker@", "always", None)]
)
def test_a_worker_always_restarts_and_a_server_except_after_a_usage_error(name, restart, exception) -> None:
    settings = ConfigParser(strict=False, interpolation=None)
    settings.optionxform = str  # type: ignore[assignment, method-assign]
    settings.read(DEPLOY / f"flowfabric-{name}.service", encoding="utf-8")
    assert settings["Unit"]["StartLimitIntervalSec"] == "0"
    assert settings["Service"]["Restart"] == restart
    assert settings["Service"].get("RestartPreventExitStatus") == exception


def test_the_images_start_commands_that_exist_with_extras_that_exist() -> None:
    text = (DEPLOY / "Containerfile").read_text(encoding="utf-8")
    commands = re.findall(r"^CMD (\[.*\])$", text, re.MULTILINE)
    assert [parse_arguments(json.loads(command)).verb for command in commands] == ["worker", "server"]
    [extras] = re.findall(r"/src\[([a-z,]+)\]", text)
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    assert set(extras.split(",")) <= project["optional-dependencies"].keys()


def test_compose_builds_images_that_exist_and_lets_them_drain() -> None:
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text(encoding="utf-8"))["services"]
    shutdown_s = read_values(EVERYTHING, {}, {}, {})["shutdown_timeout_ms"] / 1_000
    for name, drain_s in (
        ("server", 2 * shutdown_s),
        ("worker", WorkerOptions().drain_timeout_s + GRACE_S + STOP_S),
    ):
        image = services[name]["build"]
        assert f" AS {image['target']}\n" in (DEPLOY / image["context"] / image["dockerfile"]).read_text()
        assert int(services[name]["stop_grace_period"].removesuffix("s")) > drain_s
    [mounted] = services["worker"]["volumes"]
    assert "greet" in runpy.run_path(DEPLOY / mounted.partition(":")[0])["ff"].handlers


@pytest.mark.parametrize("file", FILES, ids=name_of)
def test_every_variable_and_probe_that_is_named_exists(file: Path) -> None:
    text = file.read_text(encoding="utf-8")
    known = {setting.variable for setting in EVERYTHING} | OTHERS.keys()
    assert set(re.findall(r"\bFF_[A-Z_]+\b", text)) <= known
    assert set(PROBE.findall(text)) <= {route.path for route in ROUTES}


def test_the_settings_of_the_example_are_read() -> None:
    values = read_values(EVERYTHING, {}, {}, read_file(DEPLOY / "flowfabric.toml"))
    assert (values["metrics"], values["concurrency"], values["drain_timeout"]) == (False, 32, 30_000)
    assert all(values[name] for name in ("health_listen", "max_runs", "max_memory", "max_process_runs"))
    assert values["metrics_listen"].startswith("127.0.0.1:")


def test_compose_scrapes_its_processes_and_evaluates_the_alert_of_the_manual() -> None:
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text(encoding="utf-8"))["services"]
    image = dict(re.findall(r"(FF_\w+)=(\S+)", (DEPLOY / "Containerfile").read_text(encoding="utf-8")))
    mounts = (volume.split(":") for volume in services["prometheus"]["volumes"])
    files = {
        Path(inside).name: (DEPLOY / outside).read_text(encoding="utf-8") for outside, inside, _ in mounts
    }
    prometheus = yaml.safe_load(files["prometheus.yml"])
    [targets] = prometheus["scrape_configs"][0]["dns_sd_configs"]
    assert set(targets["names"]) == {name for name, service in services.items() if "build" in service}
    values = read_values(EVERYTHING, {}, image | services["worker"]["environment"], {})
    assert values["metrics_listen"] == f"0.0.0.0:{targets['port']}"
    assert all(values[name] for name in ("health_listen", "max_runs", "max_memory", "max_process_runs"))
    [rules] = prometheus["rule_files"]
    assert yaml.safe_load(files[rules]) == yaml.safe_load(
        (DEPLOY / "alerts.yaml").read_text(encoding="utf-8")
    )


def test_every_alert_has_advice_in_the_guide_and_a_test_in_which_it_fires():
    [group] = yaml.safe_load((DEPLOY / "alerts.yaml").read_text(encoding="utf-8"))["groups"]
    alerts = {rule["alert"] for rule in group["rules"]}
    guide = (ROOT / "docs/monitoring.md").read_text(encoding="utf-8")
    assert {alert for alert in alerts if f"`{alert}`" in guide} == alerts
    tests = yaml.safe_load((ROOT / "tests/project/alerts.yaml").read_text(encoding="utf-8"))["tests"]
    checks = [check for test in tests for check in test.get("alert_rule_test", ())]
    assert {check["alertname"] for check in checks if check.get("exp_alerts")} == alerts
