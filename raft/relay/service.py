"""The handlers with which a replica passes on the calls of others."""

from shardkv.raft.replica import Replica
from shardkv.wire.calls import Code, Handler, Unreachable, ok_reply, reject
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.relayed_calls import FORWARD, RELAYED_CALLS, RelayedCall
from shardkv.wire.util.address import split_address


class Relay:
    """Serves `node.relay` and `node.forward`. Both raise ValueError for a malformed request."""

    def __init__(self, replica: Replica, dialer: Dialer, handle: Handler) -> None:
        """`dialer` must call directly, so that no call can circle. `handle` serves this replica's own calls."""
        self._replica, self._dialer, self._handle = replica, dialer, handle

    async def relay(self, payload: bytes) -> bytes:
        """Make a call for another replica of this group."""
        call = RelayedCall.unpack(payload)
        if call.method != FORWARD:
            _check_method(call)
        split_address(call.address)
        try:
            return ok_reply(await self._dialer.call(*call))
        except Unreachable as error:
            return reject(Code.RETRY, str(error))

    async def forward(self, payload: bytes) -> bytes:
        """Pass a call on to another replica of this group, or serve a call that such a replica has passed on.

        The last hop is a `node.forward` too. The callee would reject the plain call, which is reserved for the
        caller's group, whereas the replica that forwards it has checked that permission already.
        """
        call = RelayedCall.unpack(payload)
        _check_method(call)
        if not call.address:
            return ok_reply(await self._handle(call.method, call.payload))
        if call.address not in self._replica.all_addresses():
            return reject(Code.RETRY, "the callee is not a member of this replica's group")
        last_hop = call._replace(address="").through(call.address, FORWARD)
        try:
            return await self._dialer.call(*last_hop)
        except Unreachable as error:
            return reject(Code.RETRY, str(error))


def _check_method(call: RelayedCall) -> None:
    if call.method not in RELAYED_CALLS:
        raise ValueError(f"the call {call.method!r} cannot be relayed")
