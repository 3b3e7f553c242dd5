"""The alerts reference, from the rules that `shardkv monitoring alerts` prints."""

import re
import textwrap
from collections.abc import Iterator
from pathlib import Path

import yaml

from .markdown import WIDTH, fenced, inline, link, paragraph, table

RULE_FILE = Path(__file__).resolve().parents[2] / "deploy/alerts.yml"
INTRODUCTION = """\
# Alerts reference

This page lists the Prometheus rules that `shardkv monitoring alerts` prints. [Monitoring](monitoring.md)
explains how to install them, the [metrics reference](metrics-reference.md) describes their inputs, and
[Failures](failures.md) has the procedures for repairs.

An alert fires once its condition has held for the time in the column *after*. A word in angle brackets stands
for the value of that label."""
RECORDS_INTRODUCTION = """\
The first two rules select the targets that are replicas or proxies, whatever their jobs are named.

Prometheus keeps the last list of targets of a node that has died. The other rules find the replicas in such a
list that the controllers no longer assign, so that the alerts of a replica end once it has been replaced."""


def annotation(template: str) -> str:
    """Convert an annotation to Markdown, with a placeholder for each label that Prometheus fills in."""
    return inline(re.sub(r"\{\{ \$labels\.(\w+) }}", r"`<\1>`", template))


def expression(query: str) -> str:
    return fenced(textwrap.fill(query, WIDTH, break_long_words=False, break_on_hyphens=False), "text")


def alerts_page() -> Iterator[str]:
    groups = yaml.safe_load(RULE_FILE.read_text(encoding="utf-8"))["groups"]
    rules = [rule for group in groups for rule in group["rules"]]
    alerts = {rule["alert"]: rule for rule in rules if "alert" in rule}
    rows = []
    for name, alert in alerts.items():
        summary = annotation(alert["annotations"]["summary"])
        rows.append((link(name), alert["labels"]["severity"], alert.get("for", "0s"), summary))
    yield from (INTRODUCTION, table(["alert", "severity", "after", "summary"], rows))
    yield "## Actions and conditions"
    for name, alert in alerts.items():
        yield f"### `{name}`"
        yield paragraph(annotation(alert["annotations"]["do"]))
        yield expression(alert["expr"])
    yield from ("## Recording rules", RECORDS_INTRODUCTION)
    for rule in rules:
        if "record" in rule:
            yield from (f"### `{rule['record']}`", expression(rule["expr"]))
