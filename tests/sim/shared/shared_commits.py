"""Counts the Redis commands that a proxy has committed together with those of other connections.

The model makes no allowance for them: each write must become a change of its key, which every watch delivers.
"""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

from shardkv_addons.resp.key_queues import WaitingCommand
from tests.sim.shared.history import History

SHARED_COMMANDS = "Redis commands that have shared a commit"


@contextmanager
def counting_shared_commands(history: History) -> Iterator[None]:
    successes, end = Counter(), WaitingCommand.end

    def record_end(command, outcome) -> None:
        successes[command.tx] += isinstance(outcome, list)
        end(command, outcome)

    with mock.patch.object(WaitingCommand, "end", record_end):
        yield
    history.counts[SHARED_COMMANDS] = sum(count for count in successes.values() if count > 1)
