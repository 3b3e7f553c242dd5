"""Finds and runs the scenario scripts. `docs/internals/tour/README.md` explains how to read them."""

import inspect
from pathlib import Path

from tests.scenarios.raft_script import RaftScript
from tests.scenarios.sessions_script import SessionsScript
from tests.scenarios.sharding_script import ShardingScript
from tests.scenarios.wal_script import WalScript
from tests.sim import loop

HERE = Path(__file__).parent
SCRIPTS = sorted(HERE.glob("*/*.txt"))
# The folder of a script selects its interpreter, whose methods are the commands.
INTERPRETERS = {
    "raft": RaftScript,
    "wal": WalScript,
    "sessions": SessionsScript,
    "sharding": ShardingScript,
}
INDENT = "    "
LIMIT_SECONDS = 1000  # This is virtual time.


def current_text(script: Path) -> str:
    """Run a script, and return its text with the output that its commands give now."""
    interpreter = INTERPRETERS[script.parent.name]()
    with loop.logging_disabled():
        return loop.run(_run(interpreter, script.read_text(encoding="utf-8")), LIMIT_SECONDS)


async def _run(interpreter, script: str) -> str:
    lines = []
    for line in script.splitlines():
        if not line.startswith(INDENT):
            lines.append(line)
        if line.startswith("> "):
            await _execute(interpreter, line.removeprefix("> "))
            lines += [INDENT + each for each in interpreter.output]
            interpreter.output.clear()
    if hasattr(interpreter, "world"):
        await interpreter.world.close()
    return "\n".join(lines) + "\n"


async def _execute(interpreter, command: str) -> None:
    name, *words = command.split()
    arguments = [int(word) if word.isdigit() else word for word in words]
    result = getattr(interpreter, name)(*arguments)
    if inspect.isawaitable(result):
        await result
