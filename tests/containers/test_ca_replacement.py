"""The steps of "Replace the CA" also update the Secrets of the proxies.

Directories stand in for the Secrets. `test_procedures.py` follows the steps in a real cluster, without proxies.
"""

import shlex
import subprocess

import pytest
from cryptography import x509

from tests.containers.kubernetes.reader import blocks
from tests.harness import nursery

pytestmark = pytest.mark.processes

# Each Secret has one pod of the same name, which sees a change at once.
STAND_INS = r"""
sleep() { :; }
secret() {
  rm -rf "secrets/$1" && mkdir -p "secrets/$1"
  for file in $(echo "${@: -1}" | tr , ' '); do cp -r "${file#*=}" "secrets/$1/$(basename "${file%=*}")"; done
}
kubectl() {
  case "$1 $2" in
    "get secret") for name in "$3" "$4"; do [ ! -e "secrets/$name" ] || echo "secret/$name"; done ;;
    "get pods") for name in $(ls secrets); do [[ "$4" != *,$name[,\)]* ]] || echo "$name"; done ;;
    exec*) echo "$2" >> awaited ;;
  esac
}
"""


def certificates(path):
    return x509.load_pem_x509_certificates(path.read_bytes())


@pytest.mark.parametrize("kinds", [(), ("http", "redis")], ids=len)
def test_the_proxies_that_exist_get_the_ca_and_certificates_of_each_step(kinds, tmp_path):
    (definitions,) = blocks("Kubernetes")
    functions, trust_both, use_new, drop_old = blocks("Replace the CA")
    command = f'shardkv() {{ {shlex.join(nursery.shell_command())} "$@"; }}\n'

    def run(script):
        shell = ["bash", "-e", "-c", definitions + STAND_INS + command + functions + script]
        subprocess.run(shell, cwd=tmp_path, check=True, timeout=100)

    run("mkdir -m 700 pki; touch pki/backup.key awaited; issue")
    for kind in kinds:
        run(f"shardkv certs pki --{kind} --host shardkv-{kind}.default.svc; mkdir secrets/shardkv-{kind}")

    for step, issuer, ca_file in (
        (trust_both, "pki/ca.pem", "both.pem"),
        (use_new, "new/ca.pem", "both.pem"),
        (drop_old, "pki/ca.pem", "pki/ca.pem"),
    ):
        run(f": > awaited; {step}")
        names = [f"shardkv-{kind}" for kind in kinds]
        assert (tmp_path / "awaited").read_text().split() == names
        assert {path.name for path in tmp_path.glob("secrets/*")} == {"shardkv-node", "shardkv-admin", *names}
        for kind, name in zip(kinds, names, strict=True):
            secret = tmp_path / "secrets" / name
            assert certificates(secret / "ca.pem") == certificates(tmp_path / ca_file)
            certificate = certificates(secret / f"{kind}.pem")[0]
            certificate.verify_directly_issued_by(certificates(tmp_path / issuer)[0])
            hosts = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
            assert x509.DNSName(f"{name}.default.svc") in hosts
            assert (secret / f"{kind}.key").exists()
