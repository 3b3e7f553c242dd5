"""A worker process whose transactions have a time limit, as the tasks of Celery and RQ do.

A signal handler raises an ordinary exception when the limit is reached. The limit follows the duration of the
calls, so that it often falls into a commit. Each transaction appends its number to two keys, and the history
is right if both keys are equal, no number occurs twice, and no call that has returned is missing.
"""

import asyncio
import json
import signal
import sys
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from random import Random
from select import select

from shardkv.client import Busy, DeadlineExceeded, OutOfSpace, ShardClerk, TransactionConflict, Unavailable

PAUSE_SECONDS = 0.05  # The pause between two calls keeps the values far below their size limit.


class TimeLimit(Exception):
    pass


class TimeLimitedCaller:
    """Starts the worker, and checks its history."""

    def __init__(self, keys: Sequence[bytes]) -> None:
        self.keys = keys
        self._outcomes: list[str] = []  # The outcome of each call, by its number.

    async def start(self, controllers: Sequence[str]) -> None:
        arguments = "-m", __name__, ",".join(controllers), *(key.hex() for key in self.keys)
        pipe = asyncio.subprocess.PIPE
        self._worker = await asyncio.create_subprocess_exec(sys.executable, *arguments, stdin=pipe, stdout=pipe)

    async def stop(self) -> None:
        output, _ = await self._worker.communicate(b"stop\n")
        assert self._worker.returncode == 0, "the caller with a time limit has failed"
        self._outcomes = json.loads(output)

    def verify(self, final: Mapping[bytes, bytes | None]) -> bool:
        outcomes = Counter(self._outcomes)
        for outcome, number in outcomes.most_common():
            print(f"{number:>8,}  transactions with a time limit {outcome}")
        if not outcomes["returned"] or not outcomes["were interrupted"]:
            print("NOT JUDGED: the calls with a time limit must both return and be interrupted")
            return False
        first, second = (Counter(map(int, (final[key] or b"").split())) for key in self.keys)
        wrong = [
            number
            for number, outcome in enumerate(self._outcomes)
            if first[number] != second[number] or not (outcome == "returned") <= first[number] <= 1
        ]
        if wrong:
            print(f"CALLS WITH A TIME LIMIT WERE LOST, TORN OR DOUBLED: {wrong}")
        else:
            print("verdict: every transaction with a time limit was applied at most once")
        return not wrong


def _raise_time_limit(*_: object) -> None:
    raise TimeLimit


def main(controllers: str, *hex_keys: str) -> None:
    """Make calls until the standard input is readable, which it also is once the parent has ended."""
    keys, outcomes, rng, seconds = [bytes.fromhex(key) for key in hex_keys], list[str](), Random(), 0.05
    signal.signal(signal.SIGALRM, _raise_time_limit)

    def append(tx, number):
        for key, value in tx.get_many(keys).items():
            tx[key] = (value or b"") + b"%d " % number

    with ShardClerk(controllers.split(",")) as clerk:
        while not select([sys.stdin], [], [], PAUSE_SECONDS)[0]:
            outcome, began = "were interrupted", time.monotonic()
            with suppress(TimeLimit):
                try:
                    signal.setitimer(signal.ITIMER_REAL, rng.uniform(0.3, 1.5) * seconds)
                    clerk.transact(append, len(outcomes))
                    outcome = "returned"
                except Busy, DeadlineExceeded, OutOfSpace, TransactionConflict, Unavailable:
                    outcome = "failed"
                finally:
                    signal.setitimer(signal.ITIMER_REAL, 0)
            outcomes.append(outcome)
            seconds = time.monotonic() - began if outcome == "returned" else min(1.2 * seconds, 5.0)
    print(json.dumps(outcomes))


if __name__ == "__main__":
    main(*sys.argv[1:])
