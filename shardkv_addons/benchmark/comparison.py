"""Reads the runs that `bench -o json` has saved, and compares them with the first one."""

import json
import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

# The compared figures, by their names in JSON.
LABELS = {
    "ops_per_s": "ops/s",
    "p50_ms": "p50 ms",
    "p99_ms": "p99 ms",
    "p999_ms": "p99.9 ms",
    "max_ms": "max ms",
    "errors": "errors",
    "misses": "misses",
}
GROUP_FIGURES = ("ops_per_s", "p99_ms")


@dataclass(frozen=True)
class SavedRun:
    """The figures of one run. A run of release 0.18 has no settings, and no latencies by group."""

    name: str
    figures: dict[str, float]
    by_group: dict[int, dict[str, float]]
    throughput: list[tuple[float, float]]  # (seconds, operations per second)
    settings: dict[str, object]
    is_interrupted: bool

    @classmethod
    def parse(cls, name: str, content: bytes) -> SavedRun:
        """Raises ValueError if `content` is not the result of a run."""
        try:
            document = json.loads(content)
            return cls(
                name,
                figures={figure: _number(document[figure]) for figure in LABELS},
                by_group={int(gid): _group_figures(group) for gid, group in document["by_group"].items()},
                throughput=[
                    (_number(part["seconds"]), _number(part["ops_per_s"])) for part in document["timeline"]
                ],
                settings=dict(document.get("settings", {})),
                is_interrupted=bool(document["interrupted"]),
            )
        except KeyError as error:
            raise ValueError(f"it has no field {error}") from None
        except AttributeError, OverflowError, RecursionError, TypeError:
            raise ValueError("its JSON has another structure") from None


def _group_figures(group: dict[str, Any]) -> dict[str, float]:
    """A group that has served nothing has no latency."""
    names = GROUP_FIGURES if group["ops_per_s"] else ("ops_per_s",)
    return {name: _number(group[name]) for name in names if name in group}


def _number(value: Any) -> float:
    if not math.isfinite(value) or value < 0:
        raise ValueError(f"{value} is not a measured figure")
    return float(value)


def ratio(value: float | None, base: float | None) -> float | None:
    """How many times `base` the value is, or None if that is undefined."""
    return value / base if base and value is not None else None


def differing_settings(runs: Sequence[SavedRun]) -> dict[str, list[object]]:
    """The settings in which the runs differ, with the value in each run. A run without settings has None."""
    known = [run.settings for run in runs if run.settings]
    return {
        name: [run.settings.get(name) for run in runs]
        for name in dict.fromkeys(name for settings in known for name in settings)
        if any(settings.get(name) != known[0].get(name) for settings in known)
    }


def explain_differences(runs: Sequence[SavedRun]) -> list[str]:
    """Return a warning for each reason why the ratios may mislead."""
    warnings = []
    for name, values in differing_settings(runs).items():
        listed = [
            f"{json.dumps(value)} in {run.name}"
            for run, value in zip(runs, values, strict=True)
            if run.settings
        ]
        warnings.append(f"the runs differ in --{name.replace('_', '-')}: {', '.join(listed)}")
    for run in runs:
        if not run.settings:
            warnings.append(f"{run.name} does not record its settings, so check that they were the same")
        if run.is_interrupted:
            warnings.append(f"the run of {run.name} was interrupted")
    return warnings
