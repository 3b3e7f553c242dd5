"""A pytest plugin whose option `--traced` runs any tests with OpenTelemetry tracing on.

Tracing must change no behaviour, so the client's tests must pass with it too. The programs that they start are
traced through `traced_programs/sitecustomize.py`.
"""

import os
from pathlib import Path

import pytest

# This test expects a read to call fewer than 100 functions, and an exception in any of them to reach the
# caller, which one in a hook must not. tests/addons/otel/test_spans.py has its counterpart.
COUNTS_FUNCTIONS = "test_an_interrupted_read_leaves_the_transaction_usable"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--traced", action="store_true", help="trace the calls of all clerks with OpenTelemetry")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("traced"):
        from tests.harness.traced_programs.sitecustomize import trace_clerks

        trace_clerks()
        folders = [str(Path(__file__).with_name("traced_programs")), os.environ.get("PYTHONPATH")]
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, folders))


def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.name == COUNTS_FUNCTIONS and item.config.getoption("traced"):
        pytest.skip("not applicable: tracing adds functions to a call")
