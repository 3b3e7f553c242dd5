"""Helpers for the tests of the direct path."""

import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from types import FrameType
from typing import Any

from shardkv import (
    ShardClerk,
)
from shardkv.client.core.transport.direct import DirectPath
from shardkv.testing import ThrowawayCluster
from shardkv.wire.rpc.blocking_stream import BlockingStream
from tests.helpers.waiting import until


def path_of(clerk: ShardClerk) -> DirectPath[BlockingStream]:
    assert clerk._direct is not None
    return clerk._direct


def is_direct(clerk: ShardClerk, call: Callable[[], object]) -> bool:
    """Make the call, and return whether its result came on the direct path."""
    before = path_of(clerk).completed.total()
    call()
    return path_of(clerk).completed.total() > before


def go_direct(clerk: ShardClerk) -> None:
    until(lambda: is_direct(clerk, lambda: clerk.put("key/warm", "")), seconds=15, poll_seconds=0.0005)
    until(lambda: is_direct(clerk, lambda: clerk.get("key/warm")), seconds=15, poll_seconds=0.0005)


@contextmanager
def suspended(pid: int) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def replica_of(cluster: ThrowawayCluster) -> int:
    return next(process.pid for process in cluster.cluster().processes if process.role == "group")


def at_instruction(number: int, handler: Callable[[], object], call: Callable[[], object]) -> bool:
    """Make the call, and run `handler` before one of its bytecode instructions. False if it has too few."""
    instructions, has_run = count(), False

    def trace(frame: FrameType, event: str, argument: object) -> Any:
        nonlocal has_run
        frame.f_trace_opcodes = True
        if event == "opcode" and next(instructions) == number:
            has_run = True
            handler()
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        call()
    finally:
        sys.settrace(previous)
    return has_run


def interrupt() -> None:
    raise KeyboardInterrupt
