"""The commands, settings, ports, probes and route of the Kubernetes manifests exist in the product."""

import re
from pathlib import Path
from urllib.parse import urlsplit

import httpx
import pytest
import yaml

from flowfabric import FlowFabric
from flowfabric.cli.parser import parse_arguments
from flowfabric.engine.event_loop import STOP_S
from flowfabric.server import Role, ServerOptions, Service, entry_for, make_app
from flowfabric.server.routes import ROUTES
from flowfabric.settings import EVERYTHING, read_values
from flowfabric.worker import health
from flowfabric.worker.deadline import GRACE_S
from tests.project.tree import ROOT

pytestmark = pytest.mark.central

FOLDER = ROOT / "deploy" / "kubernetes"
CONTAINERFILE = (ROOT / "deploy" / "Containerfile").read_text(encoding="utf-8")
KUSTOMIZATION = yaml.safe_load((FOLDER / "kustomization.yaml").read_text(encoding="utf-8"))
SPECS = {
    (document["kind"], document["metadata"]["name"]): document["spec"]
    for name in KUSTOMIZATION["resources"]
    for document in yaml.safe_load_all((FOLDER / name).read_text(encoding="utf-8"))
}
PODS = {name: spec["template"]["spec"] for (_, name), spec in SPECS.items() if "template" in spec}


def settings_of(container):
    """Return the settings that a container gets from its image and its own variables."""
    stages = dict(
        re.findall(r"^FROM \S+ AS (\w+)$(.*?)(?=^FROM|\Z)", CONTAINERFILE, re.MULTILINE | re.DOTALL)
    )
    image = stages["base"] + stages[container["image"].removeprefix("flowfabric-")]
    variables = dict(re.findall(r"(FF_\w+)=(\S+)", image))
    variables |= {one["name"]: one.get("value", "memory://") for one in container["env"]}
    assert variables.keys() <= {setting.variable for setting in EVERYTHING}
    return read_values(EVERYTHING, {}, variables, {})


def test_every_container_starts_a_command_that_exists_as_the_images_user():
    assert {path.name for path in FOLDER.iterdir()} == {"kustomization.yaml", *KUSTOMIZATION["resources"]}
    [user] = re.findall(r"^USER (\d+)$", CONTAINERFILE, re.MULTILINE)
    assert f"--uid {user} " in CONTAINERFILE
    verbs = []
    for pod in PODS.values():
        assert pod["securityContext"]["runAsUser"] == int(user) == 10_001
        for container in pod.get("initContainers", []) + pod["containers"]:
            assert container["image"] in {image["name"] for image in KUSTOMIZATION["images"]}
            assert settings_of(container)["url"]
            verbs.append(parse_arguments(container["args"]).verb)
    assert verbs == ["migrate", "worker", "server", "worker"]


@pytest.mark.parametrize(
    ("name", "port", "setting"), [("server", "http", "listen"), ("worker", "health", "health_listen")]
)
def test_ports_and_probes_are_those_that_the_process_serves(name, port, setting):
    [container] = PODS[f"flowfabric-{name}"]["containers"]
    settings = settings_of(container)
    ports = {one["name"]: f"0.0.0.0:{one['containerPort']}" for one in container["ports"]}
    assert ports == {port: settings[setting], "metrics": settings["metrics_listen"]}
    paths = {route.path for route in ROUTES if not route.roles}
    if name == "worker":
        paths = re.findall(r'"(/\w+)": self\.', Path(health.__file__).read_text(encoding="utf-8"))
    for kind in ("startupProbe", "readinessProbe", "livenessProbe"):
        probe = container[kind].get("httpGet") or container[kind]["tcpSocket"]
        assert probe["port"] == port
        assert "path" not in probe or probe["path"] in paths


def test_pods_have_time_to_stop_and_the_server_finds_its_tokens():
    [worker], [server] = (PODS[f"flowfabric-{name}"]["containers"] for name in ("worker", "server"))
    worker_s = settings_of(worker)["drain_timeout"] / 1_000 + GRACE_S + STOP_S
    assert PODS["flowfabric-worker"]["terminationGracePeriodSeconds"] > worker_s
    pause_s = server["lifecycle"]["preStop"]["sleep"]["seconds"]
    server_s = pause_s + 2 * settings_of(server)["shutdown_timeout_ms"] / 1_000
    assert PODS["flowfabric-server"]["terminationGracePeriodSeconds"] > server_s
    [file] = PODS["flowfabric-server"]["volumes"][0]["secret"]["items"]
    assert str(settings_of(server)["tokens"]) == f"{server['volumeMounts'][0]['mountPath']}/{file['path']}"


def test_workers_serve_the_lanes_and_celery_queues_of_their_app():
    for name in ("flowfabric-worker", "flowfabric-migration"):
        [container] = PODS[name]["containers"]
        assert not settings_of(container)["lanes"]
        assert "--lanes" not in container["args"]


def test_an_outage_of_the_server_stops_no_workers():
    fallback = SPECS["ScaledObject", "flowfabric-worker"]["fallback"]
    assert (fallback["behavior"], fallback["replicas"]) == ("currentReplicasIfHigher", 1)


async def test_the_scaler_reads_the_demand_of_all_lanes_from_the_server():
    scaler = SPECS["ScaledObject", "flowfabric-worker"]
    [trigger] = scaler["triggers"]
    worker = settings_of(PODS[scaler["scaleTargetRef"]["name"]]["containers"][0])
    assert (scaler["minReplicaCount"], int(trigger["metadata"]["targetValue"])) == (0, worker["concurrency"])
    assert ("TriggerAuthentication", trigger["authenticationRef"]["name"]) in SPECS
    url = urlsplit(trigger["metadata"]["url"])
    name, namespace, _ = url.hostname.split(".")
    [port] = SPECS["Service", name]["ports"]
    assert (namespace, url.port, port["targetPort"]) == (KUSTOMIZATION["namespace"], port["port"], "http")
    assert SPECS["Service", name]["selector"] == SPECS["Deployment", name]["template"]["metadata"]["labels"]

    async with FlowFabric("memory://") as app:
        for lane in ("default", "celery", "mail"):
            await app.submit("greet", lane=lane)
        entry = entry_for("token", "scaler", (Role.READ,), app.namespace)
        service = Service(app.engine, ServerOptions(tokens=(entry,)))
        async with httpx.AsyncClient(transport=httpx.ASGITransport(make_app(service))) as client:
            answer = await client.get(url.geturl(), headers={"Authorization": "Bearer token"})
        service.close()
    assert answer.json()[trigger["metadata"]["valueLocation"]] == 3
