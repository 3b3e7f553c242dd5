"""The deployment files use options that exist, and their probes work."""

import json
import os
import re
import shlex
import shutil
import subprocess
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import pytest
import yaml
from packaging.requirements import Requirement

from bench.live import SHARDKV, LiveCluster, free_port_base
from shardkv_ops.cli.main import main
from shardkv_ops.cli.shared import options as cli_options
from tests.helpers.refusals import assert_refused

ROOT = Path(__file__).parents[2]
DEPLOY = ROOT / "deploy"
REQUIREMENTS = DEPLOY / "requirements.txt"


def parsed(arguments: list[str], environment: dict[str, str] | None = None) -> dict[str, Any]:
    """Parse the command line as click does, and raise its errors. All files count as present."""
    exists = [parameter.type for command in commands(main) for parameter in command.params]
    checks = [kind for kind in exists if isinstance(kind, click.Path)]
    before = [kind.exists for kind in checks]
    known = dict(os.environ)
    try:
        os.environ.update(environment or {})
        for kind in checks:
            kind.exists = False
        command: Any = main
        context = click.Context(main, info_name="shardkv")
        while isinstance(command, click.Group):
            name, *arguments = arguments
            command = command.get_command(context, name)
            context = command.make_context(
                name, list(arguments), parent=context, **{"resilient_parsing": False}
            )
            arguments = [*context._protected_args, *context.args] if isinstance(command, click.Group) else []
        return dict(context.params)
    finally:
        os.environ.clear()
        os.environ.update(known)
        cli_options.forget_options()
        for kind, existed in zip(checks, before, strict=True):
            kind.exists = existed


def commands(command: click.Command) -> Iterator[click.Command]:
    yield command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            each = command.get_command(context, name)
            assert each is not None, name
            yield from commands(each)


def shell(script: str, **environment: str) -> list[str]:
    """The words of our command in a container's shell line, as the shell splits them."""
    printing = script.replace("exec shardkv", "printf '%s\\n'", 1)
    done = subprocess.run(
        ["/bin/bash", "-c", printing], env=environment, capture_output=True, text=True, check=True
    )
    return done.stdout.splitlines()


def environment_of(container: dict[str, Any]) -> dict[str, str]:
    """The variables that Kubernetes gives this container in the namespace `prod`."""
    fields = {"metadata.namespace": "prod"}
    return {each["name"]: fields[each["valueFrom"]["fieldRef"]["fieldPath"]] for each in container["env"]}


def kubernetes() -> list[dict[str, Any]]:
    return [
        document
        for file in sorted((DEPLOY / "kubernetes").glob("*.yaml"))
        if file.name != "kustomization.yaml"
        for document in yaml.safe_load_all(file.read_text())
    ]


@pytest.mark.processes
def test_kubernetes_starts_every_replica_with_its_number_and_peers_that_the_services_name() -> None:
    documents = kubernetes()
    services = {d["metadata"]["name"]: d for d in documents if d["kind"] == "Service"}
    sets = [d for d in documents if d["kind"] == "StatefulSet"]
    assert len(sets) == 2
    for found in sets:
        name, count = found["metadata"]["name"], found["spec"]["replicas"]
        service = services[found["spec"]["serviceName"]]
        assert service["spec"]["clusterIP"] == "None" and service["spec"]["publishNotReadyAddresses"]
        assert service["spec"]["selector"] == found["spec"]["template"]["metadata"]["labels"]
        (container,) = found["spec"]["template"]["spec"]["containers"]
        for ordinal in range(count):
            options = parsed(
                shell(container["args"][0], HOSTNAME=f"{name}-{ordinal}", **environment_of(container))
            )
            assert options["replica"] == ordinal + 1
            assert options["peers"] == tuple(f"{name}-{n}.{name}.prod.svc:7400" for n in range(count))
            ports = {port["name"]: port["containerPort"] for port in container["ports"]}
            assert options["listen"] == f"0.0.0.0:{ports['shardkv']}"
            assert options["metrics"].endswith(str(ports["metrics"]))
            mounts = [mount["mountPath"] for mount in container["volumeMounts"]]
            assert any(str(options["data"]).startswith(mount) for mount in mounts)
        for probe in ("startupProbe", "livenessProbe"):
            assert parsed(container[probe]["exec"]["command"][1:])["alive"]
        assert container["readinessProbe"]["grpc"]["port"] == 7400
    (job,) = [d for d in documents if d["kind"] == "Job"]
    (container,) = job["spec"]["template"]["spec"]["containers"]
    joined = parsed(shell(container["args"][0], **environment_of(container)))
    assert joined["if_new"] and joined["groups"] == ("1", ",".join(options["peers"]))
    assert joined["controllers"].split(",") == list(options["controllers"])
    assert job["spec"]["ttlSecondsAfterFinished"] <= 60, "a Job that is not removed cannot get the next image"
    (mount,) = container["volumeMounts"]
    assert f"--secret-file {mount['mountPath']}/secret" in container["args"][0], "access control may be on"
    assert len([d for d in documents if d["kind"] == "PodDisruptionBudget"]) == len(sets)


@pytest.mark.costly
def test_kubernetes_accepts_the_manifests():
    for document in kubernetes():
        pytest.importorskip("kubernetes_validate").validate(document, "1.31", strict=True)


@pytest.mark.costly
@pytest.mark.parametrize("kind", ["http", "redis"])
def test_the_manifests_of_a_proxy_name_its_ports_and_the_image_of_the_nodes(kind):
    documents = list(yaml.safe_load_all((DEPLOY / f"kubernetes-proxies/{kind}.yaml").read_text()))
    (container,) = documents[0]["spec"]["template"]["spec"]["containers"]
    options = parsed(container["args"])
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    assert (options["port"], options["metrics"]) == (ports["clients"], f"0.0.0.0:{ports['metrics']}")
    nodes, proxies = (
        yaml.safe_load((DEPLOY / f"kubernetes-{name}/kustomization.yaml").read_text())
        for name in ("nodes", "proxies")
    )
    assert proxies["images"] == nodes["images"]
    for document in documents:
        pytest.importorskip("kubernetes_validate").validate(document, "1.31", strict=True)


def test_the_guide_has_the_units_of_the_proxies():
    (unit,) = re.findall(r"```ini\n(.*?)```", (ROOT / "docs/operations/deploy.md").read_text(), re.S)
    assert (DEPLOY / "systemd/shardkv-http.service").read_text().endswith(unit)
    for_redis = unit.replace("http", "redis").replace("HTTP", "Redis").replace("7481", "7482")
    assert (DEPLOY / "systemd/shardkv-redis.service").read_text().endswith(for_redis)


def test_one_file_names_the_image_and_applies_everything():
    (chosen,) = yaml.safe_load_all((DEPLOY / "kubernetes/kustomization.yaml").read_text())
    others = {file.name for file in (DEPLOY / "kubernetes").glob("*.yaml")} - {"kustomization.yaml"}
    assert set(chosen["resources"]) == others
    (image,) = chosen["images"]
    made = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    assert image["name"] == "shardkv" and image["newTag"] == made
    assert (DEPLOY / "kubernetes/kustomization.yaml").read_text().count(f"{image['newName']}:{made}") == 2
    used = {
        container["image"]
        for document in kubernetes()
        if document["kind"] in ("StatefulSet", "Job")
        for container in document["spec"]["template"]["spec"]["containers"]
    }
    assert used == {"shardkv"}


@pytest.mark.processes
def test_kustomize_gives_each_container_the_image_and_its_pull_policy() -> None:
    (chosen,) = yaml.safe_load_all((DEPLOY / "kubernetes/kustomization.yaml").read_text())
    (patch,) = chosen["patches"]
    assert json.loads(patch["patch"]), "kustomize takes a patch that begins with [ for JSON, not for YAML"
    kubectl = shutil.which("kubectl")
    if kubectl is None:
        return
    done = subprocess.run([kubectl, "kustomize", str(DEPLOY / "kubernetes")], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    containers = []
    for document in yaml.safe_load_all(done.stdout):
        pytest.importorskip("kubernetes_validate").validate(document, "1.31", strict=True)
        containers += document["spec"].get("template", {"spec": {"containers": []}})["spec"]["containers"]
    (image,) = chosen["images"]
    assert {(each["image"], each["imagePullPolicy"]) for each in containers} == {
        (f"{image['newName']}:{image['newTag']}", "IfNotPresent")
    }


@pytest.mark.processes
def test_prometheus_scrapes_what_the_units_serve_and_accepts_the_alerts():
    ports = {
        tomllib.loads(file.read_text())["metrics"].rpartition(":")[2]
        for file in (DEPLOY / "systemd").glob("*.toml")
    }
    (job,) = yaml.safe_load((DEPLOY / "prometheus.yml").read_text())["scrape_configs"]
    assert {target.rpartition(":")[2] for target in job["static_configs"][0]["targets"]} == ports
    rules = yaml.safe_load((DEPLOY / "alerts.yml").read_text())["groups"][0]["rules"]
    metrics = (ROOT / "docs/operations/metrics-reference.md").read_text()
    for rule in rules:
        for name in re.findall(r"\bshardkv_(\w+)", rule["expr"]):
            assert f"`shardkv_{name}`" in metrics, f"{rule['expr']}: no process has shardkv_{name}"
    promtool = shutil.which("promtool")
    if promtool is None:
        return
    files = sorted(DEPLOY.glob("prometheus*.yml"))
    done = subprocess.run([promtool, "check", "config", *files], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def test_compose_starts_nine_replicas_with_matching_peers() -> None:
    compose = yaml.safe_load((DEPLOY / "compose.yaml").read_text())
    services = compose["services"]
    replicas = {
        name: service
        for name, service in services.items()
        if str(service.get("command", "")).startswith("serve")
    }
    assert len(replicas) == 9
    assert [name for name, service in services.items() if "build" in service] == ["controller-1"]
    assert {(service["image"], service["pull_policy"]) for service in services.values()} == {
        ("shardkv", "never")
    }
    for name, service in replicas.items():
        environment = {key: str(value) for key, value in service["environment"].items()}
        options = parsed(shlex.split(service["command"]), environment)
        assert options["peers"][options["replica"] - 1] == f"{name}:7400", name
        assert {peer.partition(":")[0] for peer in options["peers"]} <= services.keys()
        assert options["listen"] == "0.0.0.0:7400" and options["cluster"] == "compose"
        (volume,) = service["volumes"]
        assert volume.partition(":")[0] in compose["volumes"]
        assert str(options["data"]).startswith(volume.partition(":")[2])
        assert parsed(service["healthcheck"]["test"][2:])["address"] == "127.0.0.1:7400"
    joined = parsed(shlex.split(services["join"]["command"]), services["join"]["environment"])
    assert joined["if_new"] and joined["groups"][::2] == ("1", "2")


@pytest.mark.processes
def test_the_systemd_units_are_valid_and_their_options_exist(tmp_path: Path) -> None:
    for unit in (DEPLOY / "systemd").glob("*.service"):
        text = unit.read_text()
        line = re.search(r"^ExecStart=(.*)$", text, re.M)
        assert line is not None and "KillSignal=SIGKILL" not in text
        words = shlex.split(line[1].replace("%i", "1").replace("${ARCHIVE_URL}", "file:///backups"))
        config = words.index("--config") + 1 if "--config" in words else 0
        if config:
            words[config] = str(DEPLOY / "systemd" / Path(words[config]).name)
        environment = {"SHARDKV_CONTROLLERS": "10.0.0.1:7400"}
        options = parsed(words[1:], environment)
        if config:
            settings = tomllib.loads(Path(words[config]).read_text())
            assert options["peers"] == tuple(settings["peers"]) and str(options["data"]).startswith(
                "/var/lib/shardkv/"
            )
    analyze = shutil.which("systemd-analyze")
    if analyze is None:
        return
    for unit in (DEPLOY / "systemd").glob("*.service"):
        here = tmp_path / unit.name.replace("@", "@1")
        here.write_text(re.sub(r"[/\w]+/bin/shardkv", "/bin/true", unit.read_text()))
        done = subprocess.run([analyze, "verify", str(here)], capture_output=True, text=True, check=False)
        wrong = [line for line in done.stderr.splitlines() if here.name in line]
        assert not wrong, wrong


def test_the_archiver_unit_can_write_to_the_directory_that_it_suggests_and_to_no_temporary_one() -> None:
    text = (DEPLOY / "systemd" / "shardkv-archive.service").read_text()
    settings = dict(re.findall(r"(?m)^(\w+)=(.*)", text))
    assert re.search(rf"ARCHIVE_URL .* /var/lib/{settings['StateDirectory']}\n", text)
    assert settings["ProtectSystem"] == "strict" and not settings.keys() & {"PrivateTmp", "DynamicUser"}


def test_the_certificates_of_the_guide_name_the_host_of_the_web_page() -> None:
    web = tomllib.loads((DEPLOY / "systemd" / "controller.toml").read_text())["web"]
    guide = (DEPLOY.parent / "docs/operations/by-hand.md").read_text().replace("\\\n", "")
    (command,) = re.findall(r"shardkv certs .* --name controller-.*", guide)
    assert f"https://{web}/" in guide and f"--host {web.partition(':')[0]} " in command


@pytest.mark.processes
def test_the_archiver_unit_matches_the_cluster_of_the_other_units() -> None:
    text = (DEPLOY / "systemd" / "shardkv-archive.service").read_text()
    named = set(re.findall(r"\bSHARDKV_\w+", text))
    archive = next(command for command in commands(main) if command.name == "archive")
    assert named <= {str(parameter.envvar) for parameter in archive.params}
    for file in (DEPLOY / "systemd").glob("*.toml"):
        tls = {name for name in tomllib.loads(file.read_text()) if name.startswith("tls-")}
        assert tls and {f"SHARDKV_{name.upper().replace('-', '_')}" for name in tls} <= named
    with LiveCluster(groups=1, replicas=1, controllers=1, shards=1) as live:
        command = [*SHARDKV, "backup", "archive", f"file://{live.directory}/archive"]
        archiver = subprocess.Popen(
            command,
            env=os.environ | live.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        assert archiver.stdout is not None and "entries, up to" in archiver.stdout.readline()
        archiver.terminate()
        archiver.communicate(timeout=30)
        assert f"\nSuccessExitStatus={archiver.returncode}\n" in text


def test_the_image_has_what_it_is_built_from() -> None:
    text = (ROOT / "Dockerfile").read_text()
    copied = re.findall(r"^COPY (?!--from)(.+) \S+$", text, re.M)
    for path in " ".join(copied).split():
        assert (ROOT / path).exists(), path
        assert f"!{path}" in (ROOT / ".dockerignore").read_text().splitlines(), path
    packages = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]["packages"]
    assert {package.partition(".")[0] for package in packages} <= set(" ".join(copied).split())
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert {project["readme"], *project["license-files"]} <= set(" ".join(copied).split())
    assert re.search(r"^USER shardkv$", text, re.M)


def test_the_image_is_built_from_exact_versions() -> None:
    base = re.search(r"^ARG PYTHON=(\S+)$", (ROOT / "Dockerfile").read_text(), re.M)
    assert base is not None and re.search(r":3\.\d+\.\d+-slim-\w+@sha256:[0-9a-f]{64}$", base[1])
    locked = re.findall(
        r"^([\w-]+)==(\S+)((?:.*\n\s+--hash=sha256:[0-9a-f]{64})+)", REQUIREMENTS.read_text(), re.M
    )
    versions = {name: version for name, version, _ in locked}
    lines = [line for line in REQUIREMENTS.read_text().splitlines() if line[0] not in "# "]
    assert len(lines) == len(locked) > 20, "a package has no hash"
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    asked = [
        *extras["dependencies"],
        *(
            each
            for name in ("cli", "server", "web", "backup", "redis")
            for each in extras["optional-dependencies"][name]
        ),
    ]
    for requirement in map(Requirement, asked):
        is_for_linux = requirement.marker is None or requirement.marker.evaluate({"sys_platform": "linux"})
        if requirement.name != "shardkv" and is_for_linux:
            assert requirement.specifier.contains(versions[requirement.name]), (
                f"renew {REQUIREMENTS}: {requirement}"
            )


@pytest.mark.processes
def test_health_reports_to_probes_whether_a_process_serves() -> None:
    with LiveCluster(groups=1, replicas=3, controllers=1, shards=1) as live:
        cluster = live.cluster()
        replicas = [process for process in cluster.processes if process.role == "group"]
        for process in cluster.processes:
            assert health(process.address).stdout.strip() == "SERVING"
        for process in replicas[1:]:
            cluster.kill(process)
        left = replicas[0].address
        # Alone, it soon has no leader. It is not ready but still alive, because a restart would not help.
        while health(left).returncode == 0:
            pass
        assert "NOT_SERVING" in health(left).stderr
        assert health(left, "--alive").returncode == 0
        assert_refused(health(replicas[1].address), 3, "does not answer")
        joined = live.run("admin", "join", "1", left, "--if-new")
        assert "configuration 2" in joined, "the group has already joined"
    assert_refused(health(f"127.0.0.1:{free_port_base(1)}"), 3, "does not answer")


def health(address: str, *options: str) -> subprocess.CompletedProcess[str]:
    command = [*SHARDKV, "health", address, *options]
    return subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
