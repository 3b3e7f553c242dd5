"""Builds the image from the Dockerfile with buildah, which needs no container engine.

The base image is the Dockerfile's own if it can be pulled. Otherwise it is a *stand-in*: a minimal Debian
of the same release, with the same minor version of Python from conda-forge. BASE_IMAGE=stand-in skips the
registry, and so does a stand-in in the cache, unless BASE_IMAGE=real.

buildah's own cache would keep a full copy of all files for each step. So only the first stages and the
unpacked image are cached, each under a digest of its inputs.
"""

import fcntl
import hashlib
import json
import os
import re
import shutil
import ssl
import subprocess
import tempfile
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from tests.check.sources import ROOT
from tests.containers.kubernetes import tools

BASE = re.search(r"(?m)^ARG PYTHON=(\S+)$", (ROOT / "Dockerfile").read_text())[1]
PYTHON_VERSION, DEBIAN_RELEASE = re.search(r":(\d+\.\d+)\.\d+-slim-(\w+)@", BASE).groups()
BASE_PACKAGES = "ca-certificates,netbase,tzdata"  # The base image adds these to Debian.
STAND_IN = f"localhost/stand-in:{PYTHON_VERSION}-{DEBIAN_RELEASE}"
STORE, UNPACKED = tools.CACHE / "buildah", tools.CACHE / "unpacked"
# The driver vfs and the isolation chroot also work on a machine that cannot start containers.
BUILDAH = ["buildah", "--storage-driver=vfs", f"--root={STORE}/root", f"--runroot={STORE}/run"]
CACHED_STAGES = ("base", "dependencies")  # These stages of the Dockerfile do not depend on our source.
BUILD = ["build", "--isolation=chroot", "--format=docker", "--pull-never", "--quiet"]


@dataclass(frozen=True)
class Image:
    """An unpacked image, with the parts of its configuration that a runtime needs."""

    base: str
    root: str  # The directory with the image's files.
    entrypoint: list[str]
    variables: dict[str, str]


@contextmanager
def built_image():
    """The image of the working tree, which stays in the cache at least until the block ends."""
    UNPACKED.mkdir(parents=True, exist_ok=True)
    with (tools.CACHE / "lock").open("w") as cache_lock:
        fcntl.flock(cache_lock, fcntl.LOCK_EX)
        tools.install()
        base = _choose_base()
        directory = UNPACKED / _digest(base, _context_files())
        config_file = directory / "config.json"
        if not config_file.exists():
            print(f"Building the image from {base}.", flush=True)
            _delete_unused_images()
            _build(base, directory)
        with config_file.open() as file:
            fcntl.flock(file, fcntl.LOCK_SH)  # This marks the image as used.
            fcntl.flock(cache_lock, fcntl.LOCK_UN)
            config = json.load(file)
            variables = dict(each.split("=", 1) for each in config["Env"])
            yield Image(base, str(directory / "root"), config["Entrypoint"], variables)


def _context_files():
    """The files from which the image is built."""
    admitted = re.findall(r"(?m)^!(.+)$", (ROOT / ".dockerignore").read_text())
    paths = [path for name in admitted for path in (ROOT / name, *(ROOT / name).rglob("*"))]
    return sorted(path for path in paths if path.is_file() and "__pycache__" not in path.parts)


def _digest(base, files):
    base_id = _buildah("inspect", "--type=image", "--format={{.FromImageID}}", base)
    digest = hashlib.sha256(base_id.encode())
    for file in (ROOT / "Dockerfile", *files):
        digest.update(bytes(file.relative_to(ROOT)) + hashlib.sha256(file.read_bytes()).digest())
    return digest.hexdigest()[:16]


def _delete_unused_images():
    for directory in UNPACKED.iterdir():
        with suppress(BlockingIOError), (directory / "config.json").open("a") as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            shutil.rmtree(directory)


def _build(base, directory):
    """Unpack the image into `directory`. Its config.json is written last."""
    _buildah("rm", "--all")  # An interrupted build leaves its working containers in our store.
    build = [*BUILD, f"--build-arg=PYTHON={base}"]
    digest = _digest(base, [ROOT / "deploy/requirements.txt"])
    for stage in CACHED_STAGES:
        name = f"localhost/{stage}:{digest}"
        if not _is_stored("image", name):
            _buildah(*build, f"--target={stage}", f"--tag={name}", ROOT)
        build.append(f"--build-context={stage}=docker-image://{name}")  # The image then replaces the stage.
    _buildah(*build, "--tag=shardkv", ROOT)

    config = json.loads(_buildah("inspect", "--type=image", "shardkv"))["Docker"]["config"]
    container = _buildah("from", "--pull-never", "shardkv")
    directory.mkdir()
    subprocess.run(["cp", "--archive", "--link", _buildah("mount", container), directory / "root"], check=True)
    _buildah("rm", container)
    _buildah("rmi", "shardkv")
    (directory / "config.json").write_text(json.dumps(config))


def _buildah(*arguments):
    done = subprocess.run([*BUILDAH, *map(str, arguments)], capture_output=True, text=True)
    if done.returncode:
        raise tools.SetUpError(f"buildah {arguments[0]} failed:\n{done.stdout}{done.stderr}")
    return done.stdout.strip()


def _is_stored(kind, name):
    return subprocess.run([*BUILDAH, "inspect", f"--type={kind}", name], capture_output=True).returncode == 0


def _choose_base():
    choice = os.environ.get("BASE_IMAGE", "")
    if choice not in ("", "real", "stand-in"):
        raise tools.SetUpError(f"BASE_IMAGE is {choice!r}. Set it to real or stand-in, or leave it out")
    if choice != "stand-in" and _is_stored("image", BASE):
        return BASE
    has_stand_in = _is_stored("image", STAND_IN)
    if choice == "real" or not (choice or has_stand_in):
        try:
            _buildah("pull", "--quiet", BASE)
            return BASE
        except tools.SetUpError as error:
            if choice == "real":
                raise
            print(f"A stand-in replaces the base image, because {error}", flush=True)
    if not has_stand_in:
        _make_stand_in()
    return STAND_IN


def _make_stand_in():
    print("Making the stand-in for the base image, which takes a few minutes.", flush=True)
    with tempfile.TemporaryDirectory(dir=tools.CACHE) as directory:
        debian, python = Path(directory, "debian"), Path(directory, "python")
        bootstrap = ["debootstrap", "--variant=minbase", f"--include={BASE_PACKAGES}", DEBIAN_RELEASE, debian]
        subprocess.run(bootstrap, check=True, stdout=subprocess.DEVNULL)
        tools.install_from_conda_forge(python, "--relocate-prefix=/usr/local", f"python={PYTHON_VERSION}")
        # vfs copies all files in each step of a build, so the stand-in omits what the slim image omits.
        for unused in (
            "var/cache/apt",
            "var/lib/apt/lists",
            "usr/share/doc",
            "usr/share/locale",
            "usr/share/man",
        ):
            shutil.rmtree(debian / unused)
        shutil.rmtree(debian / "usr/local")
        python.rename(debian / "usr/local")
        # pip must trust what this machine trusts, because a package mirror may have a private CA.
        shutil.copy(ssl.get_default_verify_paths().cafile, debian / "etc/pip-ca.pem")
        (debian / "etc/pip.conf").write_text("[global]\ncert = /etc/pip-ca.pem\n")

        container = _buildah("from", "scratch")
        _buildah("add", "--quiet", container, debian, "/")
        _buildah("config", "--env=PATH=/usr/local/bin:/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin", container)
        _buildah("commit", "--quiet", "--rm", "--format=docker", container, STAND_IN)
