"""Every command that a message, a help text, an alert or the manual names exists, and has those options."""

import ast
import re
from collections.abc import Iterator

import pytest

from shardkv_ops.cli.main import FOREIGN_COMMANDS, OPTION_HINTS, SHARED_OPTIONS
from tests.check.sources import ROOT, sources
from tests.ops.cli.commands import COMMANDS

GROUPS = {path[:length] for path in COMMANDS for length in range(len(path))}
PLACEHOLDER = "…"
# In backticks, a subcommand may stand without the program's name.
QUOTED = re.compile(r"`(?:shardkv\s+|(?=(?:admin|backup|serve)\s))([^`]*)")
# So may a top-level command, if an option shows that it is one.
WITH_OPTION = re.compile(rf"`((?:{'|'.join(path[0] for path in COMMANDS)})\s+--[^`]*)`")
IN_SHELL = re.compile(r"(?:^ *|[$;|&(!] *|\b(?:until|while|if|do|then|sudo|exec) |-- |bin/)shardkv +(.*)", re.M)
FENCED = re.compile(r"^ *```(\w*).*?^ *```$", re.M | re.S)
END_OF_COMMAND = re.compile(r"[|;&#>)]|\$\(| -- ")


def fault_of(line: str) -> str:
    """What is wrong with these arguments of `shardkv`, or ""."""
    words = END_OF_COMMAND.split(line)[0].split()
    path: tuple[str, ...] = ()
    remaining = iter(words)
    for word in remaining:
        if word in SHARED_OPTIONS:
            next(remaining, None)
        elif path in GROUPS and re.fullmatch(r"[a-z][a-z-]*", word):
            path += (word,)
        else:
            break
    if path not in GROUPS and path not in COMMANDS:
        return f"no command {' '.join(path)}"
    # An option after a group or a placeholder must belong to some command of that group.
    parameters = [
        each for at, command in COMMANDS.items() if at[: len(path)] == path for each in command.params
    ]
    known = {"--help", "--version"}.union(*(each.opts + each.secondary_opts for each in parameters))
    used = [found[1] for word in words if (found := re.fullmatch(r"\[?(--?[a-zA-Z][\w-]*)([]=,].*)?", word))]
    return ", ".join(f"no option {option}" for option in used if option not in known)


def quoted_in(text: str) -> list[str]:
    return QUOTED.findall(text) + WITH_OPTION.findall(text)


def in_source() -> Iterator[tuple[str, str]]:
    for source in sources():
        if not re.search(r"shardkv |`(admin|backup|serve|[a-z-]+ --)", source.text):
            continue  # Parsing is slow.
        for node in source.nodes:
            if isinstance(node, ast.JoinedStr):
                text = "".join(
                    each.value if isinstance(each, ast.Constant) else PLACEHOLDER for each in node.values
                )
            elif isinstance(node, ast.Constant) and isinstance(node.value, str):
                text = node.value
            else:
                continue
            if text in OPTION_HINTS:
                continue  # This is a mistake that users make.
            # A message may also get its backticks, or none, where it is printed.
            unquoted = re.findall(r"(?<!`)\bshardkv ((?:admin|backup|serve|[a-z-]+(?= --)) [^`\n]*)", text)
            yield from ((source.name, line) for line in quoted_in(text) + unquoted if not line.endswith("-"))
    yield from (("FOREIGN_COMMANDS", line) for line in FOREIGN_COMMANDS.values())


def in_alerts_and_deployments() -> Iterator[tuple[str, str]]:
    for path in [*(ROOT / "deploy").rglob("*"), *(ROOT / "shardkv_addons/web").glob("*.js")]:
        if path.is_file() and path.suffix != ".pyc":
            text = path.read_text().replace("\\\n", " ")
            yield from ((path.name, line) for line in QUOTED.findall(text) + IN_SHELL.findall(text))


def in_manual() -> Iterator[tuple[str, str]]:
    for path in [ROOT / "README.md", ROOT / "SECURITY.md", *(ROOT / "docs").rglob("*.md")]:
        text = path.read_text().replace("\\\n", " ")
        code = "\n".join(block[0] for block in FENCED.finditer(text))
        # That page also quotes the commands of etcdctl.
        find_quoted = QUOTED.findall if path.name == "from-etcd-or-redis.md" else quoted_in
        lines = find_quoted(FENCED.sub("", text)) + IN_SHELL.findall(code)
        yield from ((path.name, line) for line in lines)


@pytest.mark.parametrize(
    ("find", "min_count"), [(in_source, 300), (in_alerts_and_deployments, 20), (in_manual, 300)]
)
def test_every_advised_command_exists_with_its_options(find, min_count) -> None:
    advice = set(find())
    assert len(advice) >= min_count
    wrong = [f"{place}: `{line}`: {fault}" for place, line in sorted(advice) if (fault := fault_of(line))]
    assert not wrong, "\n".join(wrong)


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ("`shardkv backup restore`", "no command backup restore"),
        ("`admin member\nswap 1`", "no command admin member swap"),
        ("`shardkv --timeout 3 backup create URL`", "no option --timeout"),
        ("`shardkv admin move … … --yes`", "no option --yes"),
        ("`up --web`", "no option --web"),
        ("`shardkv lock name --ttl=3 -- ls -l`", ""),
    ],
)
def test_an_invalid_command_in_a_message_is_detected(text, fault) -> None:
    assert list(map(fault_of, quoted_in(text))) == [fault]
