"""A pytest plugin whose option `--traced` runs any tests with OpenTelemetry tracing on.

Tracing must change no behaviour, so the client's tests must pass with it too. The programs that they start are
traced through `traced_programs/sitecustomize.py`.
"""

import os
from pathlib import Path

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--traced", action="store_true", help="trace the calls of all clerks with OpenTelemetry")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("traced"):
        from tests.harness.traced_programs.sitecustomize import trace_clerks

        trace_clerks()
        folders = [str(Path(__file__).with_name("traced_programs")), os.environ.get("PYTHONPATH")]
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, folders))
