"""Anti-entropy for the users within a group: a replica that is behind fetches them from its peers.

Each replica announces the version on its disk with every Raft message (`raft/piggyback.py`). A change that
takes away a permission succeeds only once a majority of the group, with its leader, has stored it
(`process/cluster_wide/users_wait.py`). Every later leader needs a vote from that majority, and every follower
hears from a leader. So only a replica that is cut off from its group can miss the change without knowing.
"""

import asyncio
from contextlib import suppress

from google.protobuf.message import DecodeError

from shardkv.access.accounts import AccountsFollower
from shardkv.raft import NO_NODE, NodeId, Replica, has_quorum
from shardkv.shardctrler.access.accounts import Accounts
from shardkv.wire.calls import Code, Unreachable, parse_reply
from shardkv.wire.rpc.attempts import attempt
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.security.sealing import Sealing

STALL_SECONDS = 1.0  # The stall timeout of a request for a peer's copy.
RETRY_SECONDS = 0.1


class PeerUsers:
    """Knows whether this replica's copy of the users is behind, and catches up."""

    def __init__(self, copy: AccountsFollower, replica: Replica, dialer: Dialer, unseal: Sealing) -> None:
        self._copy, self._replica, self._dialer, self._unseal = copy, replica, dialer, unseal
        self._wanted = 0  # The highest version that a peer has announced.
        self._announcer = NO_NODE
        self._was_announced = asyncio.Event()

    @property
    def is_behind(self) -> bool:
        accounts = self._copy.accounts
        return self._wanted > (accounts.version if accounts is not None else 0)

    def on_announcement(self, sender: NodeId, version: int) -> None:
        if version > self._wanted:
            self._wanted, self._announcer = version, sender
            if self.is_behind:
                self._was_announced.set()
                self._copy.on_change()  # Calls that were admitted must be checked again.

    async def follow(self) -> None:
        """Catch up whenever a peer is ahead. Raises OSError from the disk."""
        while True:
            await self._was_announced.wait()
            self._was_announced.clear()
            await self._ask_peers()
            if self.is_behind:
                await asyncio.sleep(RETRY_SECONDS)
                self._was_announced.set()

    async def _ask_peers(self) -> None:
        wanted, membership = self._wanted, self._replica.membership
        replied = {self._replica.id: True}
        for node in sorted(membership.addresses, key=lambda node: (node != self._announcer, node)):
            if self.is_behind and node not in replied:
                replied[node] = await self._fetch(membership.addresses[node])
        if self._wanted == wanted and membership.voters and has_quorum(membership, replied):
            # The announcer may be gone with the only copy. A version that a majority lacks has not succeeded,
            # and must not stop a group that reaches no controller.
            self._wanted = 0

    async def _fetch(self, address: str) -> bool:
        """Take what is new in a peer's copy. Returns whether the peer has sent one."""
        with suppress(Unreachable, DecodeError, ValueError):
            code, body = parse_reply(await attempt(self._dialer, address, "kv.users", b"", STALL_SECONDS))
            if code is Code.OK and body:
                await self._copy.update(Accounts.decode(self._unseal(body)))
                return True
        return False
