"""Runs the simulator's workloads on a real cluster, and checks linearizability and strict serializability.

The checkers run in a separate process, with a time limit. A history that fails is saved, and `python -m
tests.chaos.calls FILE` checks it again.
"""

import pickle
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from math import inf
from pathlib import Path
from random import Random
from typing import cast

from shardkv.client import AsyncShardClerk
from tests.chaos.blocking import BlockingCaller
from tests.chaos.grpc_channel import RealChannel
from tests.chaos.http_callers import HttpCallers
from tests.chaos.time_limits import TimeLimitedCaller
from tests.check.linearizability import NotLinearizable, Operation, check
from tests.check.serializability import Appended, NotSerializable, check_appends
from tests.sim.grpc_callers import GrpcCallers
from tests.sim.workloads.mixed import Workload
from tests.sim.workloads.transactions import Transacting

KEYS = 40  # The number of keys, each with its own first letter.
CALLERS = 6  # Each clerk has this many callers that make single calls.
TRANSACTING = 2  # Each clerk has this many callers that run transactions.
LONE_CLERKS = 12  # This many blocking clerks have one caller each, and so use the direct path.
GRPC_CALLERS = 8  # This many callers share a gRPC channel with a retry policy.
HTTP_CALLERS = 12  # This many callers send each request to any of the HTTP proxies.
CHECK_SECONDS = 300.0
KEPT = Path("chaos-history.pickle").absolute()  # The run then changes its working directory.


@dataclass
class History:
    operations: list[Operation]
    transactions: list[Appended]
    # The final values of the lists that transactions appended to.
    final: Mapping[bytes, bytes | None] = field(default_factory=dict)

    def verify(self) -> bool:
        """Print the verdicts. Returns whether both are good."""
        try:
            began = time.process_time()
            count = check(self.operations)
            print(f"verdict: linearizable ({count:,} operations checked); nothing was lost or duplicated")
            count = check_appends(self.transactions, self.final)
            print(f"verdict: strictly serializable ({count:,} calls checked together)")
            print(f"{time.process_time() - began:8.2f}  s of CPU: the judges")
        except NotLinearizable as error:
            print(f"NOT LINEARIZABLE\n{error}")
            return False
        except NotSerializable as error:
            print(f"NOT STRICTLY SERIALIZABLE\n{error}")
            return False
        return True


class Calls:
    def __init__(self, rng: Random, key_policy: str) -> None:
        """`key_policy` says what HTTP callers do with an Idempotency-Key when they repeat a write."""
        self._work = Workload(rng.getrandbits(32), keys=KEYS)
        self._transacting = Transacting(rng.getrandbits(32), letters=KEYS)
        self._final: Mapping[bytes, bytes | None] = {}
        self._lone: list[BlockingCaller] = []
        self._grpc_seed = rng.getrandbits(32)
        self._grpc_final: Mapping[bytes, bytes | None] = {}
        self._limited_final: Mapping[bytes, bytes | None] = {}
        self._http = HttpCallers(rng.getrandbits(32), self._work, key_policy)

    async def begin(
        self, clerks: Sequence[AsyncShardClerk], replicas: Sequence[str], http_proxies: Sequence[str]
    ) -> None:
        self._channel = RealChannel(replicas)
        keys = [key[:2] + b"grpc" for key in self._work.keys[::4]]  # No other workload deletes or checks these.
        self._grpc = GrpcCallers(self._grpc_seed, keys, self._channel.call)
        self._grpc.start(GRPC_CALLERS)
        self._http.start(http_proxies, HTTP_CALLERS)
        # The workload's range deletes reach from each of its keys to the next letter, so these sort before.
        self._limited = TimeLimitedCaller([key[:2] + b"deadline" for key in (keys[0], keys[-1])])
        await self._limited.start(clerks[0]._controllers)
        for clerk in clerks:
            self._work.start(clerk, CALLERS)
            for _ in range(TRANSACTING):
                self._transacting.start(clerk)
        for number in range(LONE_CLERKS):
            model = clerks[number % len(clerks)]
            self._lone.append(BlockingCaller(model._controllers, model.timeout))
            self._work.start(cast(AsyncShardClerk, self._lone[-1]))

    def answered(self) -> int:
        return len(self._work.history) + len(self._transacting.history)

    def progress(self) -> str:
        return f"{len(self._work.history):,} operations, {len(self._transacting.history):,} transactions"

    async def end(self) -> None:
        await self._work.stop()
        await self._transacting.stop()
        await self._grpc.stop()
        await self._http.stop()
        await self._limited.stop()
        await self._channel.close()
        for caller in self._lone:
            await caller.close()

    async def read_all(self, clerk: AsyncShardClerk) -> None:
        await self._work.read_all(clerk)
        await self._http.read_all(clerk)
        self._final = await clerk.multi_get(self._transacting.keys)
        self._grpc_final = await clerk.multi_get(self._grpc.keys)
        self._limited_final = await clerk.multi_get(self._limited.keys)

    def verify(self) -> bool:
        history = self._work.history
        print(f"{len(history):>8,}  operations")
        print(f"{self._work.unknown:>8,}  … with an unknown outcome")
        print(f"{sum(caller.direct_results for caller in self._lone):>8,}  results on the direct path")
        for name, number in self._transacting.counts.most_common():
            print(f"{number:>8,}  {name}")
        answered = sorted(op.returned for op in history if op.returned < inf)
        longest = max((op.returned - op.called for op in history if op.returned < inf), default=inf)
        print(f"{longest:8.2f}  s: the longest that one operation took")
        silence = max((b - a for a, b in pairwise(answered)), default=inf)
        print(f"{silence:8.2f}  s: the longest in which nobody got a reply", flush=True)
        is_truthful = self._verify_grpc()
        is_truthful &= self._http.verify()
        is_truthful &= bool(self._limited_final) and self._limited.verify(self._limited_final)
        KEPT.write_bytes(pickle.dumps(History(history, self._transacting.history, self._final)))
        try:
            checked = subprocess.run([sys.executable, "-m", __name__, KEPT], timeout=CHECK_SECONDS, check=False)
        except subprocess.TimeoutExpired:
            print(f"NOT JUDGED: no verdict within {CHECK_SECONDS:.0f} s; the history is in {KEPT}")
            return False
        if checked.returncode:
            print(f"the history is in {KEPT}")
            return False
        KEPT.unlink()
        return is_truthful

    def _verify_grpc(self) -> bool:
        if not self._grpc_final:
            print("NOT JUDGED: the keys of the gRPC callers were not read")
            return False
        try:
            conclusions = self._grpc.verify(self._grpc_final)
        except AssertionError as error:
            print(f"A gRPC CALLER WAS MISLED\n{error}")
            return False
        for conclusion, number in conclusions.most_common():
            print(f"{number:>8,}  gRPC writes {conclusion}")
        print("verdict: every gRPC error told the truth", flush=True)
        return True


def main() -> None:
    from tests.chaos.calls import History  # noqa: F401  # the class as it was pickled, not that of __main__

    sys.exit(not pickle.loads(Path(sys.argv[1]).read_bytes()).verify())


if __name__ == "__main__":
    main()
