"""The advice for a missing extra is the command of the manual, and nothing suggests the bare package."""

import re
import sys
from pathlib import Path

import pytest

from shardkv.wire.util import extras
from shardkv.wire.util.extras import install_advice

ROOT = Path(__file__).parents[2]
SOURCE = ("client", "raft", "shardctrler", "shardkv", "shardkv_ops", "shardkv_addons", "wire")
TEXT_SUFFIXES = {"", ".py", ".md", ".sh", ".toml", ".txt", ".yml", ".yaml", ".service"}
# An installer, any options, and the package's name without a path or a URL.
BARE_INSTALL = re.compile(
    r"""\b(?:(?:pip[3x]?|uv tool) install|(?:uv|poetry) add|uvx)(?: -\S+)* \\?['"]?shardkv(?![\w/-]|\S* @)"""
)


@pytest.mark.parametrize(
    ("is_posix", "python", "extra", "quote"),
    [(True, ".venv/bin/python", "server", "'"), (False, r".venv\Scripts\python", "cli", '"')],
)
def test_the_advice_is_the_command_of_the_manual(is_posix, python, extra, quote, monkeypatch) -> None:
    monkeypatch.setattr(extras, "IS_POSIX", is_posix)
    monkeypatch.setattr(sys, "executable", python)
    manual = (ROOT / "docs/guide/install.md").read_text()
    form = r"run (.*) in a checkout of shardkv\. For a wheel, write (.*) instead"
    command, wheel = re.fullmatch(form, install_advice(extra)).groups()
    assert command.replace(f'"{python}"', python) in re.split("[`\n]", manual)
    assert wheel == f"{quote}PATH.whl[{extra}]{quote}" and "`'PATH.whl[server]'`" in manual


@pytest.mark.parametrize("minor", [14, 15])
@pytest.mark.parametrize("extra", ["server", "web", "backup", "cli", "certs", "redis"])
def test_an_extra_that_cannot_be_installed_is_not_advised(extra, minor, monkeypatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(sys, "version_info", (3, minor, 0))
        advice = install_advice(extra)
    needs_other_python = minor == 15 and extra in ("server", "web", "backup")
    assert ("Python 3.14" in advice and "docs/guide/install.md" in advice) == needs_other_python
    assert ("pip install" in advice) != needs_other_python


def test_the_path_of_the_interpreter_is_quoted(monkeypatch) -> None:
    monkeypatch.setattr(sys, "executable", "/my venv/python")
    assert install_advice("web").startswith("run '/my venv/python' -m pip install '.[web]' in")


def test_nothing_suggests_installing_the_bare_name() -> None:
    """There is no release, so that name could be someone else's package."""
    assert BARE_INSTALL.search('python -m pip install -U "shardkv[web]"')
    folders = (*SOURCE, ".ci", ".github", "bench", "deploy", "docs", "examples", "scripts")
    files = [*ROOT.glob("*"), *(file for folder in folders for file in (ROOT / folder).rglob("*"))]
    texts = [file for file in files if file.suffix in TEXT_SUFFIXES and file.is_file()]
    assert [file for file in texts if BARE_INSTALL.search(file.read_text(errors="replace"))] == []


def test_only_one_module_says_how_to_install_an_extra() -> None:
    files = {file.resolve() for folder in SOURCE for file in (ROOT / folder).rglob("*.py")}
    advising = [file for file in files if re.search(r"pip install|install shardkv with", file.read_text())]
    assert advising == [(ROOT / "wire/util/extras.py").resolve()]
