"""The documents are true: the files and symbols in them exist, and their diagrams match the tables in the
code.
"""

import ast
import re
import shlex
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

import shardkv
import shardkv.testing
from shardkv.state.ownership import TRANSITIONS
from shardkv_ops.cli.main import main
from tests.check.sources import sources
from tests.sim.soaks.run_soaks import SOAKS

ROOT = Path(__file__).parents[2]
DOCS = sorted([*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md"), ROOT / "examples/README.md"])
LINK = re.compile(r"\]\((?!https?:)([^)#]+)")
REFERENCE = re.compile(r"`([\w./-]+\.py)::([\w.]+)`")
FILE = re.compile(r"`((?:wire|raft|shardctrler|shardkv\w*|client|tests|bench|docs|proto)/[\w./-]+\.\w+)`")


def symbols(path: Path) -> set[str]:
    """The functions, classes and names of a file; methods and fields as Class.name."""
    found: set[str] = set()

    def visit(node: ast.AST, prefix: str) -> None:
        for child in ast.iter_child_nodes(node):
            if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
                found.add(prefix + child.name)
                if isinstance(child, ast.ClassDef):
                    visit(child, prefix + child.name + ".")
            elif isinstance(child, ast.AnnAssign) and isinstance(child.target, ast.Name):
                found.add(prefix + child.target.id)
            elif isinstance(child, ast.Assign):
                found.update(prefix + target.id for target in child.targets if isinstance(target, ast.Name))

    visit(ast.parse(path.read_text()), "")
    return found


@pytest.mark.parametrize("doc", DOCS, ids=lambda path: path.name)
def test_everything_that_a_document_names_exists(doc: Path) -> None:
    text = doc.read_text()
    for file, symbol in REFERENCE.findall(text):
        assert (ROOT / file).exists(), f"{doc.name} names {file}"
        assert symbol in symbols(ROOT / file), f"{doc.name} names {file}::{symbol}"
    for file in FILE.findall(text):
        assert (ROOT / file).exists(), f"{doc.name} names {file}"


@pytest.mark.parametrize("doc", DOCS, ids=lambda path: path.name)
def test_links_between_documents_lead_somewhere(doc: Path) -> None:
    for target in LINK.findall(doc.read_text()):
        assert (doc.parent / target).exists(), f"{doc.name} links to {target}"


def test_the_pages_and_sections_that_the_source_and_the_deployment_files_name_exist() -> None:
    """They name a section as `docs/PAGE.md#anchor`, `"Title" in docs/PAGE.md` or `docs/PAGE.md, "Title"`."""
    texts = [source.text for source in sources()]
    texts += [file.read_text() for file in (ROOT / "deploy").rglob("*") if file.is_file()]
    mention = re.compile(r'(?:"([^"\n]+)" in )?(docs/[\w/-]+\.md)(?:#([\w-]+)|, "([^"\n]+)")?')
    mentions = {each for text in texts if "docs/" in text for each in mention.findall(text)}
    assert ("All addresses have changed", "docs/operations/failures.md", "", "") in mentions
    for title_before, page, anchor, title_after in mentions:
        titles = re.findall(r"(?m)^#+ (.+)$", (ROOT / page).read_text())
        if section := title_before or anchor or title_after:
            assert anchor_of(section) in map(anchor_of, titles), f"{page} has no section {section}"


def table_in(page: str, heading: str) -> list[list[str]]:
    """The cells of each row of the table under this heading."""
    section = (ROOT / page).read_text().split(f"\n## {heading}\n")[1].split("\n#")[0]
    _header, _rule, *rows = re.findall(r"(?m)^\| (.+) \|$", section)
    return [row.split(" | ") for row in rows]


def test_each_fast_path_is_listed_with_its_general_path_and_a_test() -> None:
    """Each cell must name code in a form whose existence the first test of this file checks."""
    rows = table_in("docs/internals/architecture.md", "Fast paths")
    assert rows
    for fast_path, general_path, test in rows:
        assert test.startswith("`tests/"), fast_path
        for cell in fast_path, general_path, test:
            assert REFERENCE.match(cell) or FILE.match(cell), cell


def test_the_table_of_topics_names_test_files_and_exactly_the_soaks_that_exist() -> None:
    rows = table_in("docs/internals/testing.md", "Where a topic is tested")
    assert all(FILE.match(files) for _, files, _ in rows)
    assert {soak for _, _, soaks in rows for soak in re.findall(r"`(\w+)`", soaks)} == SOAKS.keys()


def anchor_of(title: str) -> str:
    return re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-")


def diagram() -> str:
    """The Mermaid diagram of a shard's states, made from the table that the code uses."""
    # Events between the same two states share an arrow, because Mermaid draws parallel labels over each other.
    arrows: dict[str, list[str]] = {}
    for (old, event), new in TRANSITIONS.items():
        arrows.setdefault(f"{old.name} --> {new.name}", []).append(event.name)
    lines = ["stateDiagram-v2", "    [*] --> ABSENT"]
    lines += [f"    {arrow}: {', '.join(events)}" for arrow, events in arrows.items()]
    return "\n".join(lines)


def test_the_state_diagram_is_the_table() -> None:
    chapter = "docs/internals/tour/6-migration.md"
    assert diagram() in (ROOT / chapter).read_text(), f"{chapter} should hold:\n{diagram()}"


def children(command: click.Command) -> dict[str, click.Command]:
    if not isinstance(command, click.Group):
        return {}
    context = click.Context(command)
    found = {name: command.get_command(context, name) for name in command.list_commands(context)}
    assert all(found.values()), found
    return {name: child for name, child in found.items() if child is not None}


def test_every_command_in_the_documents_exists() -> None:
    """In lines of code that begin with `shardkv a b …`, the words name a command that exists."""
    for doc in DOCS:
        code = "".join(re.findall(r"^```.*?^```$\n", doc.read_text(), re.MULTILINE | re.DOTALL))
        for line in re.findall(r"^\$? ?shardkv ([a-z][\w -]*)", code, re.MULTILINE):
            words = line.split()
            command: click.Command = main
            for word in words:
                if word not in children(command):
                    break
                command = children(command)[word]
            assert command is not main, f"{doc.name}: shardkv {line}"
            assert not children(command), f"{doc.name}: shardkv {line} is not a whole command"


def test_help_works_for_every_command() -> None:
    def walk(command: click.Command, path: list[str]) -> None:
        result = CliRunner().invoke(main, [*path, "--help"])
        assert result.exit_code == 0, path
        cut = re.findall(r"^  [a-z].*\.\.\.$", result.output, re.MULTILINE)
        assert not cut, f"first sentences that do not fit into 80 columns: {cut}"
        for name, child in children(command).items():
            walk(child, [*path, name])

    walk(main, [])


def test_the_examples_in_the_help_are_command_lines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "data").mkdir()
    (tmp_path / "data/secret").touch()  # `shardkv up` would have created this file.
    (tmp_path / "data/controller-1").mkdir()  # `recover` needs these two.
    (tmp_path / "data/group-1-4").mkdir()
    (tmp_path / "pki").mkdir()  # `admin revoke` reads these two.
    (tmp_path / "stolen.pem").touch()

    def walk(command: click.Command) -> list[str]:
        text = (command.help or "").replace("\\\n", "")
        found: list[str] = re.findall(r"^ +shardkv (.+)$", text, re.MULTILINE)
        return found + [each for child in children(command).values() for each in walk(child)]

    examples = walk(main)
    assert len(examples) > 10
    for example in examples:
        command: click.Command = main
        words = shlex.split(example.partition(" > ")[0])
        while words and words[0] in children(command):
            command = children(command)[words.pop(0)]
        # This raises UsageError for arguments that the command does not take.
        with command.make_context(command.name, words):
            assert not children(command), f"shardkv {example} is not a whole command"


def test_the_messages_in_the_table_of_failures_exist() -> None:
    """The first table of docs/operations/failures.md quotes them, with … for what differs."""
    messages = set[str]()
    for source in sources():
        if source.package != "bench":
            for node in source.nodes:
                if isinstance(node, ast.JoinedStr):
                    parts = (each.value if isinstance(each, ast.Constant) else "\0" for each in node.values)
                    messages.add("".join(map(str, parts)))
                elif isinstance(node, ast.Constant) and isinstance(node.value, str):
                    messages.add(node.value)
    everything = "\n".join(messages)
    rows = re.findall(r"^\| (`.*?) \|", (ROOT / "docs/operations/failures.md").read_text(), re.MULTILINE)
    quoted = [
        part.strip() for row in rows for text in re.findall(r"`([^`]+)`", row) for part in text.split("…")
    ]
    assert len(quoted) > 20
    assert not [part for part in quoted if part not in everything and not part.startswith("admin ")]


def test_the_table_for_users_of_other_stores_names_methods_of_the_clerk() -> None:
    cells = re.findall(r"\| ([^|]+) \|$", (ROOT / "docs/guide/from-etcd-or-redis.md").read_text(), re.MULTILINE)
    names = re.findall(r"`(\w+)", " ".join(cells))
    assert len(names) > 10 and all(hasattr(shardkv.ShardClerk, name) for name in names), names


def test_the_api_reference_has_every_public_name() -> None:
    page = (ROOT / "docs/guide/api.md").read_text()
    described = re.findall(r"^### `(\w+)`$", page, re.MULTILINE) + re.findall(
        r"^\| `([A-Z]{2,})` ", page, re.MULTILINE
    )
    public = {name for name in shardkv.__all__ if not name.startswith("_")}
    fixtures = {name for name in shardkv.testing.__all__ if isinstance(getattr(shardkv.testing, name), type)}
    assert sorted(described) == sorted(public | fixtures | {"Cluster", "Process", "ShardKVInstrumentor"})


@pytest.mark.processes
@pytest.mark.skipif(find_spec("sphinx") is None, reason="the extra [docs] is not installed")
def test_the_site_builds_without_a_warning(tmp_path: Path) -> None:
    """A link to a missing page or heading is a warning."""
    made = subprocess.run(
        [
            sys.executable,
            *["-m", "sphinx", "--quiet", "--fail-on-warning", "--keep-going", "-c", "docs/site", "."],
            str(tmp_path),
        ],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert made.returncode == 0, made.stderr
    assert "OutcomeUnknown" in (tmp_path / "docs/guide/api.html").read_text()
    assert "highlight-mermaid" in (tmp_path / "docs/internals/tour/6-migration.html").read_text(), (
        "diagrams.js looks for this class"
    )
    for page in tmp_path.rglob("*.html"):
        remote = re.findall(r'<(?:script|link|img)\b[^>]*\b(?:src|href)="(?:https?:)?//[^"]*', page.read_text())
        assert not remote, f"{page.name} needs a network"


def test_each_ratio_to_etcd_follows_from_its_row_and_the_readme_only_repeats_them() -> None:
    ratio = r"\d+\.\d+ \([\d.–]+\)"
    page = (ROOT / "docs/guide/performance.md").read_text()
    rows = re.findall(rf"\S \| ([\d,]+) \| ([\d,]+) \| ({ratio})", page)
    for etcd, ours, cell in rows:
        printed, _ = cell.split()
        _, decimals = printed.split(".")
        quotient = int(ours.replace(",", "")) / int(etcd.replace(",", ""))
        assert printed == f"{quotient:.{len(decimals)}f}"
    repeated = {speed for _, speed, _ in table_in("README.md", "Performance")}
    assert rows and repeated and repeated <= {cell.split()[0] for cell in re.findall(ratio, page)}
