"""The deployment walk-through: its commands, with the settings and the alert rules of ``deploy``."""

import os
import re
import signal
from contextlib import suppress

import httpx
import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from flowfabric.observability.gauges import GAUGES
from tests.project.examples.terminal import PATIENCE_S, Terminal, eventually
from tests.project.tree import ROOT
from tests.support.ports import free_port

SERVER, SERVER_METRICS, WORKER_METRICS, WORKER_PROBES = 9090, 9463, 9464, 9465
DEPLOY, EXAMPLE = ROOT / "deploy", ROOT / "examples/deployment"

pytestmark = [pytest.mark.server, pytest.mark.subprocess, pytest.mark.slow, pytest.mark.realtime]


@pytest.fixture
def terminal(tmp_path):
    ports = {port: free_port() for port in (SERVER, SERVER_METRICS, WORKER_METRICS, WORKER_PROBES)}
    with Terminal("deployment", tmp_path, ports) as terminal:
        terminal.export("export FF_CONFIG")
        terminal.export("export FF_TOKEN")
        yield terminal


@pytest.fixture
def worker(terminal):
    """The worker's process, once it and the server are ready."""
    terminal.start("flowfabric server")
    process = terminal.start("flowfabric worker")
    eventually(lambda: all(get(terminal, port, "/readyz").is_success for port in (SERVER, WORKER_PROBES)))
    return process


def get(terminal, port, path):
    url = f"http://127.0.0.1:{terminal.ports[port]}{path}"
    return httpx.get(url, timeout=PATIENCE_S, trust_env=False)


def scrape(terminal, port, name, **labels):
    """Return the values of a metric's series that have these labels."""
    families = text_string_to_metric_families(get(terminal, port, "/metrics").text)
    samples = [sample for family in families for sample in family.samples if sample.name == name]
    return [sample.value for sample in samples if labels.items() <= sample.labels.items()]


def open_pipe(path):
    """Open a named pipe for writing, which succeeds only while somebody reads it."""
    with suppress(OSError):
        return os.fdopen(os.open(path, os.O_WRONLY | os.O_NONBLOCK), "w")


def test_a_failure_shows_in_the_series_that_the_alert_rules_read(terminal, worker):
    def ended(outcome):
        name, ports = "ff_execution_ended_total", (SERVER_METRICS, WORKER_METRICS)
        return [
            n for port in ports for n in scrape(terminal, port, name, kind="count_lines", outcome=outcome)
        ]

    assert [get(terminal, port, "/healthz").status_code for port in (SERVER, WORKER_PROBES)] == [200, 200]
    assert get(terminal, SERVER, "/v1/view/kinds").status_code == 401
    assert set(eventually(lambda: ended("failed"))) == {0}  # Prometheus sees an increase only from a 0.

    assert terminal.run("--text app.py").split()[-1] == str((EXAMPLE / "app.py").read_text().count("\n"))
    assert "missing.txt does not exist" in terminal.run("--text missing.txt", exit_code=1)
    eventually(lambda: sum(ended("failed")))
    assert (sum(ended("completed")), sum(ended("failed"))) == (1, 1)
    shown = re.findall(r"^ff_.*", (EXAMPLE / "README.md").read_text(), re.MULTILINE)
    assert len(set(shown) & set(get(terminal, WORKER_METRICS, "/metrics").text.splitlines())) == 2

    groups = yaml.safe_load((DEPLOY / "alerts.yaml").read_text())["groups"]
    rules = " ".join(rule["expr"] for group in groups for rule in group["rules"])
    selectors = re.findall(r'(ff_\w+)\{(\w+)=~"(.*?)"\}', rules)
    assert selectors
    for name, label, values in selectors:
        for value in values.split("|"):
            assert scrape(terminal, WORKER_METRICS, name, kind="count_lines", **{label: value}), (name, value)
    for name in set(re.findall(r"ff_\w+", rules)) - GAUGES.keys():
        assert f"\n{name}" in get(terminal, WORKER_METRICS, "/metrics").text
    assert scrape(terminal, SERVER_METRICS, "ff_store_up") == [1]
    eventually(lambda: scrape(terminal, SERVER_METRICS, "ff_workers", state="live") == [1])


def test_a_worker_finishes_its_run_after_sigterm_and_claims_no_other(terminal, worker):
    terminal.run("mkfifo")
    terminal.run("--idempotency-key slow")
    with eventually(lambda: open_pipe(terminal.folder / "slow.txt")) as pipe:
        worker.send_signal(signal.SIGTERM)
        eventually(lambda: get(terminal, WORKER_PROBES, "/readyz").status_code == 503)
        assert get(terminal, WORKER_PROBES, "/healthz").status_code == 200
        terminal.finish(terminal.spawn("""exec flowfabric submit count_lines '"app.py"'"""))
        pipe.write("one line\n")
    terminal.finish(worker, exit_code=0)
    assert "completed" in terminal.run("show --key slow")
    terminal.debug_all("app:ff")
    assert get(terminal, SERVER, "/readyz").status_code == 200
    assert scrape(terminal, SERVER_METRICS, "ff_queue_depth") == [1]
    eventually(lambda: scrape(terminal, SERVER_METRICS, "ff_workers", state="live") == [0])


def test_the_compose_override_mounts_the_app_in_place_of_the_default():
    (default,), (mount,) = (
        yaml.safe_load(path.read_text())["services"]["worker"]["volumes"]
        for path in (DEPLOY / "compose.yaml", EXAMPLE / "compose.override.yaml")
    )
    source, target = mount.split(":", 1)
    assert (DEPLOY / source).samefile(EXAMPLE / "app.py")
    assert target == default.split(":", 1)[1]
