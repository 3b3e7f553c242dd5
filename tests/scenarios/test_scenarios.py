"""Runs the scenario scripts, which show step by step how Raft and sharding work.

In a script, a line that begins with `>` is a command, and the indented lines below it are its expected output.
All other lines are commentary. `raft_script.py` and `sharding_script.py` define the commands.

In a Raft script, `3@2` is the entry with index 3 and term 2. `step 2` delivers two rounds of messages, and
`connect 1 2` cuts off all replicas except 1 and 2. A sharding script prints each change of a shard's state.

`python -m pytest tests/scenarios` runs the scripts. After an intended change, record the output again and read
the diff:

    REWRITE=1 python -m pytest tests/scenarios
"""

import inspect
import os
from pathlib import Path

import pytest

from tests.scenarios.raft_script import RaftScript
from tests.scenarios.sharding_script import ShardingScript
from tests.sim import loop

HERE = Path(__file__).parent
INTERPRETERS = {"raft": RaftScript, "sharding": ShardingScript}
INDENT = "    "


async def run(interpreter, script: str) -> str:
    """Return the script with the output that its commands give now."""
    lines = []
    for line in script.splitlines():
        if not line.startswith(INDENT):
            lines.append(line)
        if line.startswith("> "):
            command, *words = line[2:].split()
            result = getattr(interpreter, command)(*(int(word) if word.isdigit() else word for word in words))
            if inspect.isawaitable(result):
                await result
            lines += [INDENT + each for each in interpreter.output]
            interpreter.output.clear()
    if isinstance(interpreter, ShardingScript):
        await interpreter.world.close()
    return "\n".join(lines) + "\n"


@pytest.mark.parametrize("script", sorted(HERE.glob("*/*.txt")), ids=lambda script: script.stem)
def test_a_scenario_gives_its_recorded_output(script):
    with loop.logging_disabled():
        found = loop.run(run(INTERPRETERS[script.parent.name](), script.read_text()), 1000)
    if os.environ.get("REWRITE"):
        script.write_text(found)
    assert found == script.read_text()
