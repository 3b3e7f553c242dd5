"""Starts etcd, the API server, the controller manager and the scheduler, and writes their kubeconfig."""

import asyncio
import json
import secrets
import subprocess

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.containers.kubernetes.tools import KUBERNETES

# The sandbox has its own network namespace, so fixed ports are free.
API_SERVER = "https://127.0.0.1:6443"
ETCD = "http://127.0.0.1:2379"
FEATURE_GATES = [
    # The API server then passes the WebSocket of `kubectl exec` on, instead of translating it to SPDY.
    "TranslateStreamCloseWebsocketRequests=false",
    # Pods get the zones of their machines, which is the default from Kubernetes 1.35 on.
    "PodTopologyLabelsAdmission=true",
]


class ControlPlane:
    def __init__(self, directory):
        self._directory = directory
        self._processes = {}
        self.token = secrets.token_hex()
        self.kubeconfig = directory / "kubeconfig"
        # The API server creates this key pair when it starts.
        self.certificate = directory / "tls/apiserver.crt"
        self.key = directory / "tls/apiserver.key"

    def start_api_server(self):
        tokens, signing_key = self._directory / "tokens.csv", self._directory / "service-accounts.key"
        tokens.write_text(f"{self.token},admin,admin,system:masters\n")
        pem, sec1 = serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL
        key = ec.generate_private_key(ec.SECP256R1())
        signing_key.write_bytes(key.private_bytes(pem, sec1, serialization.NoEncryption()))
        self._write_kubeconfig()

        self._start("etcd", f"--data-dir={self._directory}/etcd")
        self._start(
            "kube-apiserver",
            f"--etcd-servers={ETCD}",
            f"--cert-dir={self.certificate.parent}",
            f"--token-auth-file={tokens}",
            f"--service-account-key-file={signing_key}",
            f"--service-account-signing-key-file={signing_key}",
            f"--service-account-issuer={API_SERVER}",
            f"--feature-gates={','.join(FEATURE_GATES)}",
            "--authorization-mode=RBAC",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.96.0.0/24",
            # Only the node lifecycle controller would remove the taint that this plugin gives a new machine.
            "--disable-admission-plugins=TaintNodesByCondition",
        )

    def start_controllers(self):
        common = [f"--kubeconfig={self.kubeconfig}", "--leader-elect=false", "--secure-port=0"]
        # The machines send no heartbeats, so the node lifecycle controller would evict their pods.
        self._start("kube-controller-manager", *common, "--controllers=*,-node-lifecycle-controller")
        self._start("kube-scheduler", *common)

    async def supervise(self):
        """Fail as soon as one of the programs exits."""
        while True:
            for program, process in self._processes.items():
                if process.poll() is not None:
                    log = (self._directory / f"{program}.log").read_text()
                    raise RuntimeError(f"{program} has exited. Its log ends with:\n{log[-2000:]}")
            await asyncio.sleep(1)

    def _write_kubeconfig(self):
        cluster = {"server": API_SERVER, "certificate-authority": str(self.certificate)}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "sandbox", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": self.token}}],
            "contexts": [{"name": "sandbox", "context": {"cluster": "sandbox", "user": "admin"}}],
            "current-context": "sandbox",
        }
        self.kubeconfig.write_text(json.dumps(config))

    def _start(self, program, *arguments):
        """The program ends with the sandbox's PID namespace."""
        with (self._directory / f"{program}.log").open("w") as log:
            command = [KUBERNETES / "bin" / program, *arguments]
            process = subprocess.Popen(command, env={}, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self._processes[program] = process
