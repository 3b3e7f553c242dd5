"""The references of the namespaces, the commands, the metrics, the alerts and the audit log are complete.

`make lint` checks that the pages are current. These tests find the names in other ways than the generators do.
"""

import ast
import inspect
import json
import re
from pathlib import Path

import click
import pytest
from prometheus_client import generate_latest

import shardkv
from docs.reference.commands import walk_commands
from docs.reference.metrics import Metric, declared_metrics
from shardkv.access.audit import BURST, AuditLog
from shardkv.wire.security.auth import Origin
from shardkv_addons.http.metrics import ProxyMetrics
from shardkv_ops.cli.main import main
from tests.check.sources import page_named, sources

ROOT = Path(__file__).parents[2]


def page(name: str) -> str:
    return page_named(f"{name}-reference.md").read_text()


# ---- Namespaces


@pytest.mark.parametrize("name", [name for name in shardkv.__all__ if "Namespace" in name])
def test_the_section_of_a_namespace_or_view_names_exactly_its_methods(name: str) -> None:
    section = re.split(r"\n###? ", page_named("api.md").read_text().split(f"\n### `{name}`\n")[1])[0]
    lists = re.findall(r"(?ms)^(?:It has these|These (?:coroutines|members)).*?:\s(.*?)\.$", section)
    named = {*re.findall(r"`(\w+)`", "".join(lists)), *re.findall(rf"#### `{name}\.(\w+)`", section)}
    attributes = {"prefix", "results", "unexpected"}
    assert named - attributes == {each for each in dir(getattr(shardkv, name)) if each[0] != "_"} - attributes


# ---- Commands


def options_in_table(section: str) -> set[str]:
    return set(re.findall(r"(?m)^\| `(-[\w-]+)", section))


def test_the_section_of_each_command_names_exactly_its_options_and_links_to_their_descriptions() -> None:
    _, *parts = re.split(r"(?m)^##+ `?(.+?)`?$", page("command"))
    sections = dict(zip(parts[::2], parts[1::2], strict=True))
    for path, command in walk_commands(main, "shardkv"):
        if isinstance(command, click.Group):
            continue
        section = sections[path]
        if alias := re.search(r"This is another name for \[`(.+?)`", section):
            section = sections[alias[1]]
        text = " ".join(section.split())
        named = {"-o", *options_in_table(section)}
        if "[connection options]" in text:
            named |= options_in_table(sections["Connection options"])
        references = re.findall(r"It shares (.+?) with \[`(.+?)`", text)
        for name, table in re.findall(r"\[(`-[\w-]+`)]\(#(\w+)-options\)", text):
            references.append((name, f"{table.title()} options"))
        for names, title in references:
            shared = set(re.findall(r"`(.+?)`", names))
            assert shared <= options_in_table(sections[title]), path
            named |= shared
        options = [each for each in command.params if isinstance(each, click.Option) and not each.hidden]
        assert named == {each.opts[0] for each in options}, path


# ---- Metrics


def listed_metrics() -> dict[str, tuple[str, str]]:
    """The type of each metric on the page, and the rest of its row."""
    rows = re.findall(r"^\| `(\w+)` \| (\w+) (\|.*)$", page("metrics"), re.MULTILINE)
    return {name: (metric_type, rest) for name, metric_type, rest in rows}


def recorded_surface(pattern: str) -> list[tuple[str, str]]:
    return re.findall(pattern, (ROOT / "tests/compat/surface.txt").read_text(), re.MULTILINE)


def test_every_recorded_metric_is_listed_with_its_type() -> None:
    recorded = dict(recorded_surface(r"^metric (\w+) is a (\w+)$"))
    assert len(recorded) > 80
    listed = listed_metrics()
    for name, metric_type in recorded.items():
        if name.endswith("_created"):
            assert f"`{name.removesuffix('_created')}`" in page("metrics").partition("`_created`")[2]
        else:
            assert listed[name][0] == metric_type, name


def test_every_recorded_label_is_listed() -> None:
    recorded = recorded_surface(r"^metric (\w+) (?!is a |le$)(\w+)")
    assert recorded
    listed = listed_metrics()
    for series, label in recorded:
        name = re.sub(r"(?<=_seconds)_(bucket|count|sum|created)$", "", series)
        assert listed[name][1].startswith(f"| `{label}` |"), series


def test_every_metric_of_the_http_proxy_is_listed_with_its_type() -> None:
    body = generate_latest(ProxyMetrics(connections=[], turned_away={}))
    served = dict(re.findall(r"^# TYPE (\w+) (\w+)$", body.decode(), re.MULTILINE))
    assert "shardkv_http_requests_total" in served
    listed = listed_metrics()
    assert {name: listed[name][0] for name in served} == served


@pytest.mark.parametrize("file", ["alerts.yml", "grafana.json"])
def test_every_metric_that_an_alert_or_the_dashboard_uses_is_listed(file: str) -> None:
    series = re.findall(r"\bshardkv_\w+", (ROOT / "deploy" / file).read_text())
    used = {re.sub(r"(?<=_seconds)_(bucket|count|sum)$", "", name) for name in series}
    assert used and used <= listed_metrics().keys()


def test_the_generator_rejects_a_metric_whose_name_is_computed() -> None:
    literal = "def export():\n    yield _labeled_counter('calls', 'Calls', 'method', {})"
    expected = Metric("shardkv_calls_total", "counter", ["method"], "Calls")
    assert list(declared_metrics(literal)) == [("export", expected)]
    with pytest.raises(ValueError, match="must be literals"):
        list(declared_metrics(literal.replace("'calls'", "name")))


# ---- Alerts


def test_every_alert_and_recording_rule_has_a_section() -> None:
    rules = re.findall(r"- (?:alert|record): (\S+)", (ROOT / "deploy/alerts.yml").read_text())
    sections = re.findall(r"^### `(.+)`$", page("alerts"), re.MULTILINE)
    assert rules and sorted(sections) == sorted(rules)
    assert "{{" not in page("alerts")


# ---- The audit log


def listed_in_audit_section(title: str) -> set[str]:
    section = page("audit").split(f"## {title}\n")[1].partition("\n## ")[0]
    return set(re.findall(r"^\| `(.+?)` \|", section, re.MULTILINE))


@pytest.fixture
def audit_lines(tmp_path: Path) -> list[dict[str, object]]:
    """The lines of a log with a torn end, after more failed logins than its rate limit allows."""
    path = tmp_path / "audit.log"
    path.write_text('{"time": "20')
    log = AuditLog(path)
    arguments = {
        **dict.fromkeys(["who", "address", "listener", "what", "why", "serial"], "text"),
        "is_verified": False,
        "origin": Origin("127.0.0.1:1", "1f"),
    }
    assert arguments.keys() == AuditLog.record.__kwdefaults__.keys()
    for _ in range(10 * BURST):
        log.record("login", allowed=False, **arguments)
    log.close()
    return [json.loads(line) for line in path.read_text().splitlines()]


def kinds_that_callers_record() -> set[str]:
    kinds = set()
    for source in sources():
        for node in source.nodes:
            match node:
                case ast.Call(func=ast.Attribute(attr="record") as method, args=[kind, *_]):
                    if "audit" in ast.unparse(method):
                        kinds |= values_of(kind, source.nodes)
    return kinds


def values_of(expression: ast.expr, nodes: list[ast.AST]) -> set[str]:
    """The values of a literal, of a choice between literals, or of a variable to which `nodes` assign those."""
    match expression:
        case ast.IfExp(body=first, orelse=second):
            return values_of(first, nodes) | values_of(second, nodes)
        case ast.Name(id=name):
            assignments = [node for node in nodes if isinstance(node, ast.Assign)]
            (value,) = [each.value for each in assignments if ast.unparse(each.targets[0]) == name]
            return values_of(value, nodes)
    return {ast.literal_eval(expression)}


def test_the_page_has_exactly_the_fields_of_the_audit_log(audit_lines) -> None:
    assert listed_in_audit_section("Fields") == {field for line in audit_lines for field in line}


def test_the_page_has_exactly_the_kinds_of_the_audit_log(audit_lines) -> None:
    own_kinds = re.findall(r'"kind": "(.+?)"', inspect.getsource(AuditLog))
    written = {*kinds_that_callers_record(), *own_kinds, *(line["kind"] for line in audit_lines)}
    assert listed_in_audit_section("Kinds of events") == written
