"""Piggybacks a version number on every batch of Raft messages, for state that replicas keep outside their log.

A replica thus learns that a peer has a newer version before it acts on any message of that peer, be it a vote,
an acknowledgement or an entry. The number follows the sender's address in the batch, after a space. Receivers
never dial that address, so those that do not expect a number ignore it.
"""

from collections.abc import Callable

from shardkv.raft.protocol.messages import NodeId

MAX_DIGITS = 20  # A version has 64 bits.


class Piggyback:
    """The version that one replica announces, and the comparison with those of its peers."""

    def __init__(self) -> None:
        self._version = 0
        self.suffix = ""  # The transport appends this to its address.
        self.on_newer: Callable[[NodeId, int], None] = lambda sender, version: None

    def announce(self, version: int) -> None:
        self._version = version
        self.suffix = f" {version}" if version else ""

    def receive(self, sender: NodeId, address: str) -> None:  # Hot path: runs per batch.
        """Call `on_newer` if the address in a batch ends with a higher version than ours."""
        if self.suffix and address.endswith(self.suffix):
            return
        digits = address.partition(" ")[2]
        if digits.isdecimal() and len(digits) <= MAX_DIGITS and int(digits) > self._version:
            self.on_newer(sender, int(digits))
