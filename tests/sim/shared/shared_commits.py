"""Finds the Redis calls that a proxy may have committed together with those of other connections.

Only those may read or replace a value that never becomes a version of its key.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple
from unittest import mock

from shardkv.resp.key_queues import KeyQueue, WaitingCommand
from tests.sim.loop import world_time
from tests.sim.shared.history import History

SHARED_COMMANDS = "Redis commands that have shared a commit"
TIME_SLACK_SECONDS = 1e-6  # A history moves the times of one instant apart.


class SharedAttempt(NamedTuple):
    time: float
    keys: set[bytes]


@contextmanager
def recording_shared_attempts(history: History) -> Iterator[list[SharedAttempt]]:
    """Yield the attempts that have several commands. The history counts the commands that succeed in those."""
    attempts, successes = [], Counter()
    execute, end = KeyQueue._execute, WaitingCommand.end

    async def record_attempt(queue, commands, executor, outcomes) -> None:
        await execute(queue, commands, executor, outcomes)
        if len(outcomes) > 1:
            attempts.append(
                SharedAttempt(world_time(), {key for each in outcomes for key in each.footprint.keys})
            )

    def record_end(command, outcome) -> None:
        successes[command.tx] += isinstance(outcome, list)
        end(command, outcome)

    with (
        mock.patch.object(KeyQueue, "_execute", record_attempt),
        mock.patch.object(WaitingCommand, "end", record_end),
    ):
        yield attempts
    history.counts[SHARED_COMMANDS] = sum(count for count in successes.values() if count > 1)


def allow_shared_commits(history: History, attempts: Sequence[SharedAttempt]) -> None:
    """redis.md: watches and the change log "see only the last value" of such a transaction."""
    for call in history.calls:
        if call.caller.startswith("Redis"):
            keys = {operation.key for operation in call.operations}
            call.may_share_commit |= any(
                call.began - TIME_SLACK_SECONDS <= time <= call.ended and not keys.isdisjoint(shared_keys)
                for time, shared_keys in attempts
            )
