"""The event trace of a simulated cluster: readable lines, and one hash by which two runs are compared."""

import hashlib
from collections.abc import Callable

from shardkv.raft.transport import MalformedBatch, parse_batch
from tests.sim.loop import world_time


class Trace:
    def __init__(self) -> None:
        # If set, this receives each event as a readable line.
        self.printing: Callable[[str], None] | None = None
        self._digest = hashlib.blake2b(digest_size=16)

    def record(self, what: str) -> None:
        self._digest.update(f"{world_time():.9f} {what}".encode())
        if self.printing is not None:
            self.printing(f"{world_time():10.4f}  {what}")

    def arrived(self, method: str, source: str, target: str, payload: bytes) -> None:
        self._digest.update(f"{world_time():.9f} {method} {source} {target}".encode())
        self._digest.update(payload)
        if self.printing is not None:
            self.printing(f"{world_time():10.4f}  {source} → {target}  {describe(method, payload)}")

    @property
    def hash(self) -> str:
        """Two runs have the same hash if the same events happened at the same times."""
        return self._digest.hexdigest()


def describe(method: str, payload: bytes) -> str:
    """A readable description of a message."""
    if method != "raft":
        return f"{method}, {len(payload)} bytes"
    try:
        _, _, envelopes = parse_batch(payload)
    except MalformedBatch:
        return "raft, damaged"
    return "; ".join(f"term {each.term} {each.message}"[:300].replace("\n", " ") for each in envelopes)
