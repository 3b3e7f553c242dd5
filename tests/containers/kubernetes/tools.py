"""Installs the programs that `make containers` needs, from Debian's packages and from conda-forge."""

import os
import shutil
import subprocess
from pathlib import Path

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "shardkv-containers"
KUBERNETES_VERSION = "1.34"
KUBERNETES = CACHE / f"kubernetes-{KUBERNETES_VERSION}"
DEBIAN_PACKAGES = {"buildah": "buildah", "debootstrap": "debootstrap", "ip": "iproute2"}  # By their programs.


class SetUpError(Exception):
    """This machine lacks something that cannot be installed."""


def install():
    """Install what is missing."""
    if os.geteuid() != 0:
        raise SetUpError("the pods run in Linux namespaces, which need root. Run this command as root")
    missing = [package for program, package in DEBIAN_PACKAGES.items() if not shutil.which(program)]
    if missing:
        if not shutil.which("apt-get"):
            raise SetUpError(
                f"these packages are missing, and so is apt-get. Install them: {' '.join(missing)}"
            )
        subprocess.run(["apt-get", "update", "-qq"], check=True)
        subprocess.run(["apt-get", "install", "-y", "-qq", "--no-install-recommends", *missing], check=True)
    packages = [f"kubernetes-{part}={KUBERNETES_VERSION}" for part in ("server", "client")]
    install_from_conda_forge(KUBERNETES, "etcd", *packages)


def install_from_conda_forge(prefix, *arguments):
    """Create an environment in the directory `prefix`, unless an earlier call has completed it."""
    is_complete = prefix / ".complete"
    if is_complete.exists():
        return
    if not shutil.which("micromamba"):
        raise SetUpError("Kubernetes comes from conda-forge, but micromamba is missing. Install it")
    shutil.rmtree(prefix, ignore_errors=True)
    command = ["micromamba", "create", "--yes", "--quiet", "--prefix", prefix]
    subprocess.run([*command, "--override-channels", "--channel", "conda-forge", *arguments], check=True)
    is_complete.touch()
