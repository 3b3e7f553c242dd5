"""Runs the real command line against a simulated cluster, in virtual time.

A command is synchronous: it passes its work to an event loop on another thread, and waits. Here the world's own
loop does that work. One of the two threads always waits for the other, so a run is deterministic.
"""

import re
from contextlib import nullcontext
from queue import SimpleQueue
from threading import Thread
from typing import Any
from unittest import mock

from click.testing import CliRunner, Result

from shardkv_ops.cli.main import main
from shardkv_ops.cli.shared import session
from tests.sim.environment.network import SimDialer
from tests.sim.world import World

NAMED = re.compile(r"`shardkv ([^`]*)`")


class Console:
    def __init__(self, world: World) -> None:
        self.world = world

    async def type(self, *arguments: str) -> Result:
        """Run `shardkv ARGUMENTS` and return its result, whether it succeeds or fails."""
        handed: SimpleQueue[Any] = SimpleQueue()
        answers: SimpleQueue[tuple[Any, Exception | None]] = SimpleQueue()

        def run_on_world_loop(work: Any) -> Any:
            handed.put(work)
            result, error = answers.get()
            if error is not None:
                raise error
            return result

        runner = CliRunner(env={"SHARDKV_CONTROLLERS": ",".join(self.world.controllers)})
        command = Thread(target=lambda: handed.put(runner.invoke(main, arguments)), daemon=True)
        with (
            mock.patch.object(session, "run_async", run_on_world_loop),
            mock.patch(
                "shardkv_addons.backup.cli.restore_options.start_cleaner", nullcontext
            ),  # It would be a real process.
            mock.patch.object(session, "TcpDialer", return_value=SimDialer(self.world.network, "console:1")),
        ):
            command.start()
            while not isinstance(found := handed.get(), Result):
                try:
                    answers.put((await found(), None))
                except Exception as error:
                    answers.put((None, error))
                except BaseException:
                    # The runner restores the environment and the standard streams only when its command ends.
                    while not isinstance(found, Result):
                        answers.put((None, RuntimeError("the command was cancelled")))
                        found = handed.get()
                    raise
        command.join()
        return found
