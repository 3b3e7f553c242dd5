"""Keeps a client that has seen a recovered cluster from going back to the replicas that it has abandoned.

After `shardkv recover`, the old majority may return as a second cluster with the same name and founding id. So
a server that knows abandoned replicas *announces* them in a message before its first reply. The client
remembers them for as long as it runs, and rejects their handshakes. That needs nothing of the old servers but
the identity in their welcome.

An operator may give up the recovered cluster, and *reinstate* the old replicas. These say so in their welcome.
A client that has met one of them ignores each announcement that names it, which comes from the former survivor.

Only a cluster of nodes takes part, because it never reuses a replica's number. So the client rejects no server
without a founding id, and none with another one.
"""

import struct
from collections.abc import Iterable

from shardkv.wire.security.auth import Member

PREFIX = b"abandoned replicas"
_REPLICA = struct.Struct("<QQ")  # The fields are the group and the replica.


def announcement_of(replicas: Iterable[tuple[int, int]]) -> bytes:
    """Return the message for these pairs of a group and a replica, or b"" if there are none."""
    packed = b"".join(_REPLICA.pack(*replica) for replica in sorted(set(replicas)))
    return PREFIX + packed if packed else b""


def replicas_in(message: bytes) -> set[tuple[int, int]]:
    """Return the pairs of a group and a replica in an announcement. A malformed one has none."""
    packed = message.removeprefix(PREFIX)
    return set() if len(packed) % _REPLICA.size else set(_REPLICA.iter_unpack(packed))


class AbandonedReplicas:
    """The abandoned replicas that have been announced to one client."""

    def __init__(self) -> None:
        self._numbers: dict[tuple[int, int], frozenset[int]] = {}  # By founding id and group.
        self._reinstated: dict[int, frozenset[tuple[int, int]]] = {}  # By founding id.

    def contains(self, founding: int, server: Member) -> bool:
        return server.replica in self._numbers.get((founding, server.group), ())

    def on_reinstated(self, founding: int, server: Member) -> None:
        """Record that the client has accepted the welcome of a reinstated replica."""
        self._reinstated[founding] = self.reinstated(founding) | {(server.group, server.replica)}

    def reinstated(self, founding: int) -> frozenset[tuple[int, int]]:
        """The group and the number of each reinstated replica that the client has met."""
        return self._reinstated.get(founding, frozenset())

    def learn(self, founding: int, message: bytes) -> None:
        """Take in an announcement from a server with this founding id. A malformed one is ignored."""
        replicas = replicas_in(message)
        if not founding or replicas & self.reinstated(founding):
            return
        announced: dict[int, set[int]] = {}
        for group, replica in replicas:
            announced.setdefault(group, set()).add(replica)
        for group, numbers in announced.items():
            # Each recovery of a group extends the previous list. Any other list is outdated, or belongs to a
            # rival recovery, which has abandoned the replica that this client uses.
            if numbers.issuperset(self._numbers.get((founding, group), ())):
                self._numbers[founding, group] = frozenset(numbers)
