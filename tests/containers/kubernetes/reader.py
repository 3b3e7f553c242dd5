"""A reader of docs/operations/containers.md, who types its blocks into the sandbox, and their application."""

import json
import os
import re
import signal
import subprocess
import tempfile
import time
from contextlib import contextmanager, suppress

from tests.check.shell_blocks import shell_blocks
from tests.check.sources import ROOT
from tests.containers.kubernetes.sandbox import IMAGE_NAME
from tests.helpers.waiting import until
from tests.ops.node.placement import is_settled

DOMAIN = "shardkv.default.svc"
MANIFESTS = "deploy/kubernetes-nodes"
FIRST_LOCATION = "/var/lib/shardkv/backups"  # The page's commands name this location.
PATIENCE_SECONDS = 400  # The timeout of each command and each wait. It includes a pod's grace period.


def blocks(heading):
    """The page's shell blocks under this heading."""
    return [block.text for block in shell_blocks("docs/operations/containers.md") if block.heading == heading]


class Reader:
    def __init__(self, cluster):
        self.cluster = cluster
        self.location = FIRST_LOCATION
        (self._definitions,) = blocks("Kubernetes")

    def command(self, script):
        """The command line that runs `script` after the page's definitions."""
        return [self.cluster.shell, "-e", "-o", "pipefail", "-c", self._definitions + script]

    def attempt(self, script):
        """Run the script, and return its exit status, its output and its errors."""
        print(f"{time.strftime('%T')} $ {script.strip()}")
        with tempfile.TemporaryFile("w+") as output, tempfile.TemporaryFile("w+") as errors:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": errors}
            shell = subprocess.Popen(self.command(script), start_new_session=True, **streams)
            with suppress(subprocess.TimeoutExpired):
                shell.wait(PATIENCE_SECONDS)
            if shell.returncode is None:
                os.killpg(shell.pid, signal.SIGKILL)
            output.seek(0)
            errors.seek(0)
            done = subprocess.CompletedProcess(script, shell.wait(), output.read(), errors.read())
        print((done.stdout + done.stderr)[-3000:])
        return done

    def type(self, script):
        """Run a script that must succeed, and return its output."""
        done = self.attempt(script)
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout

    def wait_for(self, condition):
        return until(condition, PATIENCE_SECONDS, describe=lambda: self.attempt("kv status").stdout)

    def edit(self, file, pattern, replacement):
        path = self.cluster.home / file
        text, count = re.subn(pattern, replacement, path.read_text())
        assert count == 1, text
        path.write_text(text)

    def set_image(self, directory):
        self.edit(
            f"{directory}/kustomization.yaml", r"newName: [^,]+", f"newName: {IMAGE_NAME.partition(':')[0]}"
        )

    def set_location(self, location):
        self.edit(f"{MANIFESTS}/kustomization.yaml", r"LOCATION=\S+", f"LOCATION={location}")
        self.location = location

    def get(self, arguments):
        """The objects that `kubectl get` lists, by their names."""
        items = json.loads(self.type(f"kubectl get {arguments} -o json"))["items"]
        return {each["metadata"]["name"]: each for each in items}

    def containers_of_nodes(self):
        """This changes whenever a node's pod is replaced, or its container is restarted."""
        pods = self.get("pods -l app=shardkv").values()
        return {(pod["metadata"]["uid"], pod["status"]["containerStatuses"][0]["restartCount"]) for pod in pods}

    def status(self):
        return json.loads(self.attempt("kv status -o json").stdout or "{}")

    def advice(self, pattern):
        """Wait until `status` prints a command that matches the pattern, and return all that do."""

        def commands():
            quoted = re.findall(r"`([^`]+)`", self.attempt("kv status").stdout)
            return list(dict.fromkeys(each for each in quoted if re.search(pattern, each)))

        return self.wait_for(commands)

    def may_evict(self, pod):
        """Ask the API server as `kubectl drain` does, but evict nothing."""
        eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
        path = f"/api/v1/namespaces/default/pods/{pod}/eviction?dryRun=All"
        done = self.attempt(f"echo '{eviction}' | kubectl create --raw '{path}' -f -")
        assert done.returncode == 0 or "disruption budget" in done.stderr, done.stderr
        return done.returncode == 0

    def wait_until_healthy(self, pods=3):
        """Wait until all pods are ready and have replicas, and `status` reports no problem."""
        names = [f"shardkv-{number}.{DOMAIN}" for number in range(pods)]
        ready = f"jsonpath={{.status.readyReplicas}}={pods}"
        self.type(f"kubectl wait --for '{ready}' --timeout {PATIENCE_SECONDS}s statefulset/shardkv")

        def is_healthy():
            status = self.status()
            busy = [node for node in status.get("nodes", ()) if node["used_slots"]]
            # Zone c has one pod throughout, so its two slots limit the number of groups.
            return len(busy) == pods and is_settled(status, names, groups=2)

        self.wait_for(is_healthy)

    def wait_until_archived(self):
        """Wait until the archive covers the present."""
        now = time.strftime("%FT%T", time.gmtime(time.time() + 1))

        def is_archived():
            listed = self.attempt(f"kv backup list {self.location} -o json")
            backups = json.loads(listed.stdout) if listed.returncode == 0 else []
            return any((backup["archived_until"] or "") >= now for backup in backups)

        self.wait_for(is_archived)


class Application:
    """A pod in another namespace, which logs in with the certificate of the user `app`."""

    PRELUDE = f"""
from shardkv import ShardClerk, Tls
tls = Tls("/run/app/app.pem", "/run/app/app.key", "/run/app/ca.pem")
clerk = ShardClerk(["{DOMAIN}:7400"], timeout=60, tls=tls)
"""
    EXEC = "kubectl exec -i -n application app --"

    def __init__(self, reader):
        self._reader = reader
        self.labels = []  # The label of each batch of keys that has been written.

    def start(self):
        variables = {"SHARDKV_CONTROLLERS": f"{DOMAIN}:7400", "SHARDKV_TLS_CA": "/run/app/ca.pem"}
        variables |= {"SHARDKV_TLS_CERT": "/run/app/app.pem", "SHARDKV_TLS_KEY": "/run/app/app.key"}
        container = {
            "name": "app",
            "image": IMAGE_NAME,
            "command": ["sleep", "infinity"],
            "env": [{"name": name, "value": value} for name, value in variables.items()],
            "volumeMounts": [{"name": "tls", "mountPath": "/run/app"}, {"name": "tmp", "mountPath": "/tmp"}],
        }
        spec = {
            "containers": [container],
            "securityContext": {"runAsUser": 1000, "runAsGroup": 1000, "fsGroup": 1000},
            "volumes": [{"name": "tls", "secret": {"secretName": "app"}}, {"name": "tmp", "emptyDir": {}}],
        }
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "app"}, "spec": spec}
        self._reader.type("kubectl create namespace application")
        self._reader.type("kv admin user add app --role read-write --certificate-only")
        self._create_secret("pki", "pki/ca.pem")
        self._reader.type(f"echo '{json.dumps(pod)}' | kubectl create -n application -f -")
        self._reader.type("kubectl wait -n application --for condition=Ready pod/app")

    def renew_certificate(self, directory="pki", ca="pki/ca.pem"):
        """Give the pod a new certificate from `directory`, and wait until it has that and the CA file."""
        self._create_secret(directory, ca)
        expected = self._reader.type(f"cat {directory}/app.pem {ca}")
        self._reader.wait_for(lambda: self.attempt("cat /run/app/app.pem /run/app/ca.pem").stdout == expected)

    def _create_secret(self, directory, ca):
        self._reader.type(f"shardkv certs {directory} --client --name app")
        files = f"{directory}/app.pem,{directory}/app.key,ca.pem={ca}"
        self._reader.type(f"secret app -n application --from-file {files}")

    def attempt(self, command):
        return self._reader.attempt(f"{self.EXEC} {command}")

    def _run(self, program):
        return self._reader.type(f"{self.EXEC} python - <<'END'\n{self.PRELUDE}{program}\nclerk.close()\nEND")

    @staticmethod
    def _keys(label):
        """These keys lie in all shards."""
        return f"[bytes([first]) + b'/{label}' for first in range(1, 256, 8)]"

    def write(self, label):
        self._run(f"for key in {self._keys(label)}: clerk.put(key, key)")
        self.labels.append(label)

    def incomplete_batches(self):
        """The labels of the batches of which a key is absent or wrong."""
        lines = [
            f"if any(clerk.get(key) != key for key in {self._keys(label)}): print('{label}')"
            for label in self.labels
        ]
        return self._run("\n".join(lines)).split()

    @contextmanager
    def checked_load(self, label):
        """Write and read during the block. An error, or a lost or repeated write, fails the test."""
        self._reader.type(f"{self.EXEC} tee /tmp/workload.py < {ROOT}/tests/ops/node/workload.py > /dev/null")
        command = self._reader.command(f"{self.EXEC} python /tmp/workload.py /tmp/{label} {label}")
        with subprocess.Popen(command, stdin=subprocess.PIPE) as workload:
            self._reader.wait_for(lambda: self.attempt(f"test -s /tmp/{label}").returncode == 0)
            yield
        assert workload.returncode == 0
