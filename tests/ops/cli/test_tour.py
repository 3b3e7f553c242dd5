"""The README's tour has the effects that its comments describe."""

import re
import sys
from pathlib import Path

import pytest

from tests.ops.cli.readme_tour import run_tour

pytestmark = pytest.mark.processes


@pytest.mark.timeout(400)
def test_the_tour_runs_as_printed(tmp_path: Path) -> None:
    outputs = run_tour(tmp_path, Path(sys.executable))

    def output(words: str) -> str:
        return next(text for line, text in outputs.items() if words in line)

    (start,) = re.findall(r"shard 3 \(keys from '(.+)'\) moves from group 2 to group 3", output("--groups 3"))
    assert start <= "greeting"
    assert re.search(rf"^3 +{start} +- +3 *$", output("admin query"), re.MULTILINE)
    assert "where shard 4 begins" in output("admin split")
    assert "from group 1 to group 3" in output("admin move")
    assert re.findall(r"^(\d) +[1-9][\d,]* +\d+\.\d\d ", output("bench"), re.MULTILINE) == ["1", "2", "3"]
    assert f"(keys from '{start}') moves from group 3" in output("admin leave")
    assert "group 3 has left and is no longer needed" in output("admin leave")
    assert re.search(r"moves from group [12] to group 3", output("admin join"))
    assert output("get greeting").strip() == "hello"
