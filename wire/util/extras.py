"""Advice on installing an optional dependency. Every error about a missing extra takes it from here."""

from __future__ import annotations

import shlex
import sys

from shardkv.wire.util.platform import IS_POSIX


def install_advice(extra: str) -> str:
    """Return a clause with the command of docs/install.md that installs an extra for this interpreter.

    It never names the bare package: shardkv has no release on PyPI, so that could be somebody else's code.
    """
    command = f"{_quoted(sys.executable)} -m pip install {_quoted(f'.[{extra}]')}"
    wheel = _quoted(f"PATH.whl[{extra}]")
    return f"run {command} in a checkout of shardkv. For a wheel, write {wheel} instead"


def _quoted(argument: str) -> str:
    return shlex.quote(argument) if IS_POSIX else f'"{argument}"'
