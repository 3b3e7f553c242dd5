"""Runs the rows of one kind of cluster under one condition, and lists each cell that does not hold.

A cell that says WORKS holds if the row has the right result. A cell that names an error holds if the error
comes quickly, has that kind, cause and advice, and leaves the cluster as it was, and if its advice then works.
"""

import os
import re
import time
from collections.abc import Callable, Sequence
from unittest import mock

from shardkv.client import ShardKVError
from tests.majority.cells import WORKS, Condition, Kind, Refusal, Row
from tests.majority.cluster import OUTAGE_TIMEOUT_SECONDS, Cluster, CommandFailed, ErrorReply
from tests.sim.workloads.console import NAMED


class Judge:
    def __init__(self, cluster: Cluster, max_refusal_seconds: float) -> None:
        self._cluster, self._max_refusal_seconds = cluster, max_refusal_seconds
        self._is_outage = cluster.condition is Condition.NO_CONTROLLERS
        self.faults: list[str] = []
        self.seconds: dict[Row, float] = {}  # This has the duration of each row that has worked.
        self._after_repair: list[tuple[Row, Callable[[Row], object]]] = []

    def run(self, rows: Sequence[Row]) -> None:
        cluster = self._cluster
        refused = [row for row in rows if row.expected(cluster.condition) is not WORKS]
        # Without controllers nothing shows the state, so it is compared around all refusals.
        before_outage = cluster.state() if refused and self._is_outage else None
        cluster.impair()
        timeout = {"SHARDKV_TIMEOUT": str(OUTAGE_TIMEOUT_SECONDS)} if refused and self._is_outage else {}
        with mock.patch.dict(os.environ, timeout):
            for row in rows:
                self._judge(row, self._check_refusal if row in refused else self._check_job)
        if refused:
            cluster.repair()
        if before_outage is not None:
            assert cluster.state() == before_outage, "a refusal has changed something"
            return
        for row, advice in self._after_repair:
            self._judge(row, advice, "after the repair, ")

    def _judge(self, row: Row, check, when: str = "") -> None:
        try:
            check(row)
        except Exception as error:  # The later rows still run, so that one run shows every fault.
            self.faults.append(f"{when}{row.name}: {type(error).__name__}: {str(error)[-700:]}")

    def _check_job(self, row: Row) -> None:
        row.prepare(self._cluster)
        began = time.monotonic()
        row.run(self._cluster)
        self.seconds[row] = time.monotonic() - began

    def _check_refusal(self, row: Row) -> None:
        cluster = self._cluster
        refusal = row.expected(cluster.condition)
        row.prepare(cluster)
        compares_state = not (self._is_outage or refusal.is_partial)
        before = cluster.state() if compares_state else None
        began = time.monotonic()
        message = self._message_of(row, refusal)
        seconds = time.monotonic() - began
        faulty = f"({'|'.join(map(re.escape, cluster.faulty_addresses))})"
        assert re.search(refusal.cause.format(faulty=faulty), message), f"the cause is wrong: {message}"
        assert re.search(refusal.advice.format(faulty=faulty), message), f"the advice is wrong: {message}"
        assert seconds <= self._max_refusal_seconds, f"the refusal took {seconds:.1f} s"
        assert not compares_state or cluster.state() == before, "the refusal has changed something"
        self._follow_advice(row, refusal, message)

    def _message_of(self, row: Row, refusal: Refusal) -> str:
        try:
            row.run(self._cluster)
        except (CommandFailed, ErrorReply, ShardKVError) as error:
            kind, message = error.status if isinstance(error, CommandFailed) else type(error), str(error)
        else:
            raise AssertionError("it works, but the table names an error")
        assert kind == refusal.kind, f"it fails with {kind}: {message}"
        return message

    def _follow_advice(self, row: Row, refusal: Refusal, message: str) -> None:
        """Run each command that the error names. `status` has a row of its own, and `up` is the repair."""
        cluster = self._cluster
        advice = message.rpartition("shardkv: ")[2]
        named = {"up" if line == "up --detach" else line for line in NAMED.findall(advice)}
        assert "up" not in named or cluster.kind is Kind.LOCAL, f"`up` would start another cluster: {message}"
        named -= {"status", "up"}
        if refusal.is_partial:
            assert not named, f"the controllers should finish this by themselves: {message}"

            def is_renewed() -> bool:
                return "withdrawn_secret" not in cluster.run("status -o json")

            assert not is_renewed(), "`status` does not show that the old secret still works"
            self._after_repair.append((row, lambda _: cluster.until(is_renewed)))
            return
        for line in named:
            cluster.run(line)
        if refusal.option:
            assert refusal.option.split()[0] in advice, f"the advice lacks {refusal.option}: {message}"
            with mock.patch.object(cluster, "option", refusal.option):
                row.run(cluster)
        else:
            self._after_repair.append((row, lambda _: row.run(cluster)))
