"""The package's wheel, as a fixture for the tests of the command line."""

from pathlib import Path

import pytest

from tests.package.wheels import build_wheel, copy_source


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The wheel that is built from the sdist of a source tree without symbolic links, as in a zip archive."""
    scratch = tmp_path_factory.mktemp("wheel")
    copy_source(scratch / "src")
    return build_wheel(scratch / "src", scratch / "out")
