"""Advice on installing an optional dependency. Every error about a missing extra takes it from here."""

import shlex
import sys

from shardkv.wire.util.platform import IS_POSIX

CLI_PACKAGES = {"click", "psutil", "rich"}
SERVER_PACKAGES = {
    *("cryptography", "google_crc32c", "grpc", "grpc_health", "grpc_reflection", "prometheus_client"),
    *("rocksdict", "uvloop"),
}
# The extra that installs each package.
EXTRAS = dict.fromkeys(CLI_PACKAGES, "cli") | dict.fromkeys(SERVER_PACKAGES, "server") | {"redis": "redis"}
# These extras need RocksDB's binding, which has no wheel from this version of Python on.
_SERVER_EXTRAS = ("server", "web", "backup")
_FIRST_UNSUPPORTED_PYTHON = (3, 15)


def install_advice(extra: str) -> str:
    """Return a clause with the command of docs/guide/install.md that installs an extra for this interpreter.

    It never names the bare package: shardkv has no release on PyPI, so that could be somebody else's code.
    """
    if extra in _SERVER_EXTRAS and sys.version_info >= _FIRST_UNSUPPORTED_PYTHON:
        return (
            f"install the extra [{extra}] on Python 3.14, because RocksDB's binding has no wheel for "
            "later versions. docs/guide/install.md shows how to get such a Python"
        )
    command = f"{_quoted(sys.executable)} -m pip install {_quoted(f'.[{extra}]')}"
    wheel = _quoted(f"PATH.whl[{extra}]")
    return f"run {command} in a checkout of shardkv. For a wheel, write {wheel} instead"


def _quoted(argument: str) -> str:
    return shlex.quote(argument) if IS_POSIX else f'"{argument}"'
