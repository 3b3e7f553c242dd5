"""The commands of the sharding scenarios. They drive a whole simulated cluster, with one replica per group.

Besides its own result, a command shows each change of a shard's state, and of a transaction's locks, that
happened while it ran. Every RPC passes through `ShardingScript._call`, where a command can lose or delay it.
"""

import asyncio
from functools import partial
from math import inf

from shardkv import shardkv_pb2 as pb
from shardkv.client import ShardKVError
from shardkv.shardctrler.client import AdminRefused, ControllerUnavailable
from shardkv.state.stored_descriptors import StoredDescriptors
from shardkv.state.txn.participant import PREPARED
from shardkv.wire.calls import Code, Unreachable
from shardkv.wire.kv import frames
from shardkv.wire.kv.causality import pop_log_time
from shardkv.wire.kv.transactions import PREPARES, ResolveAction, unpack_participant_reply
from tests.check import linearizability
from tests.server.migration.migrations import partition
from tests.sim.loop import world_time
from tests.sim.processes import CONTROLLER, Settings
from tests.sim.world import World

TIMEOUT_SECONDS = 2.0  # `get`, `put`, `split` and `merge` give up after this long.
# This is enough for any exchange of messages, and too short for a leader to take a transaction for abandoned.
MOMENT_SECONDS = 0.1
CLERK_METHODS = ("kv.read", "kv.write")


async def transfer(clerk, amount, source, target):
    async with clerk.transaction() as tx:
        tx.put(source, str(int(await tx.get(source)) - amount))
        tx.put(target, str(int(await tx.get(target)) + amount))


def describe_exchange(request, reply):
    """Describe one section of a frame, and the reply to it."""
    kind, key = request.kinds[0], request.keys[0].decode()
    if kind in PREPARES:
        what = "PREPARE"
    elif kind == frames.SETTLE:
        what = ResolveAction(request.values[0][0]).name
    else:
        what = {frames.GET: "GET", frames.PUT: "PUT", frames.INCR: "INCR"}.get(kind, "TRANSACT")

    if reply.status is not frames.SectionStatus.OK:
        result = reply.status.name + (f", try group {reply.gid}" if reply.gid else "")
    elif kind in (*PREPARES, frames.SETTLE) and reply.statuses[0] == frames.Status.OK:
        result = unpack_participant_reply(reply.values[0])[0].name
    else:
        result = frames.Status(reply.statuses[0]).name
    return f"{what} {key} in shard {request.shard}: {result}"


def describe_map(config):
    yield f"configuration {config.num}"
    for shard in config.shards():
        start = repr(shard.start.decode()) if shard.start else "the start"
        end = repr(shard.end.decode()) if shard.end else "the end"
        yield f"shard {shard.id}, from {start} to {end}, is at group {shard.gid}"


class ShardingScript:
    def __init__(self):
        self.output = []
        # What `_observe` has last seen. The first two are keyed by group and shard, and the third by group.
        self._states, self._attempts, self._prepared = {}, {}, {}
        # For each RPC method, the fault that is in effect. It gets the server's group and `send`, which makes
        # the call.
        self._faults = {}
        self._shows_requests = False
        self._history = []  # The puts and gets so far, for the linearizability checker.

    async def start(self):
        """Start two groups. Group 1 has shard 1 with the key `Ada`, and group 2 has shard 2 with `bob`."""
        self.world = world = World(0, Settings(controllers=1, replicas=1, shards=1))
        await world.start_all()
        await world.join(1)
        await world.settle()
        await world.split(1, b"a")
        await world.join(2)
        await world.settle()
        for shard in (await world.config()).shards():
            if shard.gid != shard.id:
                await world.move(shard.id, shard.id)
        await world.settle()
        self.clerk = world.clerk()
        self._network_call, world.network.call = world.network.call, self._call
        for gid in (1, 2):
            self._watch(gid)

    # ---- What the groups do

    def _process(self, gid):
        (process,) = self.world.of(gid)
        return process

    def _watch(self, gid):
        process = self._process(gid)
        observe = partial(self._observe, gid, process.group.machine)
        observe()
        process.raft.on_ready.append(observe)

    def _observe(self, gid, machine):
        self._observe_shards(gid, machine)
        self._observe_participants(gid, machine)

    def _observe_shards(self, gid, machine):
        for shard in StoredDescriptors(machine.engine).shards():
            descriptor = machine.ownership.find(shard)
            state = descriptor.state.name
            if state != self._states.get((gid, shard), "ABSENT"):
                self._states[gid, shard] = state
                self.output.append(f"group {gid}: shard {shard} is {state}")
            attempt = descriptor.attempt
            if state == "PULLING" and attempt > self._attempts.get((gid, shard), 0):
                self.output.append(f"group {gid} abandons attempt {attempt - 1}, and deletes its partial copy")
            self._attempts[gid, shard] = attempt

    def _observe_participants(self, gid, machine):
        parts = [part for of_shard in machine.participants.by_shard.values() for part in of_shard]
        prepared = next((part for part in parts if part.state is PREPARED), None)
        before, self._prepared[gid] = self._prepared.get(gid), prepared
        if before is not None and prepared is None:
            is_committed = any((part.session, part.number) == (before.session, before.number) for part in parts)
            self.output.append(f"group {gid} {'commits' if is_committed else 'aborts'}, and unlocks its key")
        elif before is None and prepared is not None:
            self.output.append(f"group {gid} prepares: it locks its key, and votes yes")

    # ---- Time and the network

    async def _call(self, source, target, method, payload, timeout):
        gid = self.world.processes[target].gid

        async def send():
            reply = await self._network_call(source, target, method, payload, timeout)
            if self._shows_requests and method in (*CLERK_METHODS, "shard.settle") and reply[0] == Code.OK:
                self._show(source, gid, payload, reply[1:])
            return reply

        fault = self._faults.get(method)
        return await (fault(gid, send) if fault else send())

    def _show(self, source, gid, frame, reply):
        sender = self.world.processes.get(source)
        name = f"group {sender.gid}" if sender else "clerk"
        _, replies = frames.unpack_reply(reply)
        pop_log_time(replies)
        for section, section_reply in zip(frames.unpack_sections(frame), replies, strict=True):
            line = f"{name} → group {gid}: {describe_exchange(section, section_reply)}"
            if line not in self.output:
                self.output.append(line)

    def show_requests(self):
        """From now on, show each request about a key with its reply. A command shows equal lines only once."""
        self._shows_requests = True

    def hide_requests(self):
        self._shows_requests = False

    async def wait(self, seconds):
        await asyncio.sleep(seconds)

    async def settle(self):
        """Wait until all migrations, splits and merges have ended."""
        await self.world.settle()

    def partition(self):
        """Cut the two groups off from each other. Clerks and the controller still reach both."""
        partition(self.world, 1, 2)

    def heal(self):
        """End the partition, and the loss of messages."""
        self.world.network.heal()
        self._faults.clear()

    @staticmethod
    async def _lose(gid, send):
        await asyncio.sleep(MOMENT_SECONDS)
        raise Unreachable("the connection broke", True)

    def lose_polls(self):
        """Lose the requests with which a frozen source asks whether the target serves the shard."""
        self._faults["shard.serves"] = self._lose

    def deliver_polls(self):
        del self._faults["shard.serves"]

    def lose_final_chunk(self):
        """Lose the final chunk of a migration, and all pulls after it."""

        async def lose_if_final(gid, send):
            reply = await send()
            if reply[0] != Code.OK or not pb.PullReply.FromString(reply[1:]).final:
                return reply
            self.output.append(f"group {gid} has sent the final chunk, but it is lost")
            self._faults["shard.pull"] = self._lose
            raise Unreachable("the connection broke", True)

        self._faults["shard.pull"] = lose_if_final

    def lose_next_reply(self):
        """The clerk's next write is applied, but it learns nothing until the command `retry`."""
        self._may_retry = asyncio.Event()

        async def lose_reply(gid, send):
            await send()
            del self._faults["kv.write"]
            self.output.append(f"group {gid} has replied, but the reply is lost")
            await self._may_retry.wait()
            raise Unreachable("the connection broke", True)

        self._faults["kv.write"] = lose_reply

    async def retry(self):
        self._may_retry.set()
        self.output.append(f"incr returns {await self._incr}")

    def delay_writes(self, slow_gid):
        """The clerk's writes to this group stay in the network until the command `deliver_writes`."""
        self._may_deliver = asyncio.Event()

        async def delay(gid, send):
            if gid == slow_gid:
                await self._may_deliver.wait()
            return await send()

        self._faults["kv.write"] = delay

    async def deliver_writes(self):
        self._may_deliver.set()
        await asyncio.sleep(MOMENT_SECONDS)

    # ---- Processes and disks

    def hang_disk(self, gid):
        """Writes still reach the page cache, but no sync returns until the group restarts."""
        self._process(gid).disk.faults.hang = True

    def kill(self, gid):
        """Kill the group's process. The page cache survives."""
        self.world.kill(self._process(gid), power=False)

    def cut_power(self, gid):
        """Kill the group's process, and lose the page cache."""
        self.world.kill(self._process(gid), power=True)

    async def restart(self, gid):
        process = self._process(gid)
        process.disk.faults.hang = False
        await self.world.start(process)
        await self.world.converge(60)  # Watch it only after it has replayed its log.
        self._watch(gid)

    async def lose_disks(self, gid):
        """The group starts again with an empty disk, under the same number and address."""
        await self.world.lose_group(gid)
        self._states = {key: state for key, state in self._states.items() if key[0] != gid}
        self._watch(gid)

    # ---- Operators

    async def map(self):
        """Show the shard map at the controller."""
        self.output += describe_map(await self.world.config())

    def cached_map(self):
        """Show the clerk's copy of the shard map."""
        self.output += describe_map(self.clerk._core._router.config)

    def incarnation(self, gid):
        """Compare the incarnation in the group's own state with the one that the controller has registered."""
        own = self._process(gid).group.machine.incarnation
        registered = self._process(CONTROLLER).controller.machine.config.incarnations.get(gid)
        verdict = "this" if own == registered else "another"
        self.output.append(f"the controller has registered {verdict} incarnation as group {gid}")

    async def _admin(self, request):
        try:
            await request
        except AdminRefused as error:
            self.output.append(f"rejected: {error}")
        except ControllerUnavailable:
            self.output.append(f"the map has not changed after {TIMEOUT_SECONDS:.0f} s")

    async def move(self, shard, gid):
        await self._admin(self.world.move(shard, gid))

    async def split(self, shard, key):
        await self._admin(self.world.split(shard, key.encode(), TIMEOUT_SECONDS))

    async def merge(self, shard):
        """Merge the shard with its right neighbour."""
        await self._admin(self.world.merge(shard, TIMEOUT_SECONDS))

    # ---- Single keys

    def _record(self, kind, key, argument, result, called, returned):
        self._history.append(linearizability.Operation(kind, key.encode(), argument, result, called, returned))

    async def put(self, key, value):
        value, called = str(value).encode(), world_time()
        try:
            await self.clerk.put(key, value, timeout=TIMEOUT_SECONDS)
        except ShardKVError as error:
            self.output.append(f"put raises {type(error).__name__}")
            self._record("put", key, value, None, called, inf)
        else:
            self._record("put", key, value, None, called, world_time())

    async def get(self, key):
        called = world_time()
        try:
            value = await self.clerk.get(key, timeout=TIMEOUT_SECONDS)
        except ShardKVError as error:
            self.output.append(f"get raises {type(error).__name__}")
        else:
            self.output.append(f"{key} is absent" if value is None else f"{key} = {value.decode()}")
            self._record("get", key, None, value, called, world_time())

    async def begin_incr(self, key):
        self._incr = asyncio.ensure_future(self.clerk.incr(key))
        await asyncio.sleep(MOMENT_SECONDS)

    async def crash_in_put(self, key, value):
        """Another clerk sends a put, and dies while it waits for the reply. So nobody retries the put."""
        clerk, value = self.world.clerk(), str(value).encode()
        self._record("put", key, value, None, world_time(), inf)
        await self._kill_during(clerk, clerk.put(key, value))

    async def _kill_during(self, clerk, call):
        task = asyncio.ensure_future(call)
        await asyncio.sleep(MOMENT_SECONDS)
        assert not task.done(), "the call has returned before the clerk could die"
        await self.world.kill_clerk(clerk)
        await asyncio.gather(task, return_exceptions=True)
        self.output.append("the clerk is dead")

    async def pretend_get(self, key, value):
        """Add a get with this result to the history, as if a faulty server had replied."""
        await asyncio.sleep(MOMENT_SECONDS)
        self._record("get", key, None, str(value).encode(), world_time(), world_time())

    def check(self):
        """Run the linearizability checker on the puts and gets. It does not know of other writes."""
        try:
            count = linearizability.check(self._history)
        except linearizability.NotLinearizable as error:
            self.output.append("no order explains the last of these calls:")
            for call in error.operations:
                value = (call.argument or call.result or b"nothing").decode()
                remark = " (no reply)" if call.returned == inf else ""
                self.output.append(f"{call.kind} {call.key.decode()} {value}{remark}")
        else:
            self.output.append(f"the {count} calls are linearizable")

    # ---- Transactions

    async def transfer(self, amount, source, target):
        await transfer(self.clerk, amount, source, target)
        self.output.append("the clerk reports success")

    async def begin_transfer(self, amount, source, target):
        """Like `transfer`, but the script goes on without waiting for the result."""
        self._transfer = asyncio.ensure_future(self.transfer(amount, source, target))
        await asyncio.sleep(MOMENT_SECONDS)

    async def crash_in_transfer(self, amount, source, target, *reachable):
        """Another clerk dies in a transfer, after its prepare requests have reached only these groups."""

        async def never_reply(gid, send):
            if gid in reachable:
                await send()
            await asyncio.Event().wait()

        clerk, self._faults["kv.write"] = self.world.clerk(), never_reply
        await self._kill_during(clerk, transfer(clerk, amount, source, target))
        del self._faults["kv.write"]

    async def begin(self):
        """Begin a transaction for the commands `read`, `write` and `commit`."""
        self._transaction = await self.clerk.transaction().__aenter__()

    async def read(self, key):
        self.output.append(f"{key} = {(await self._transaction.get(key)).decode()}")

    def write(self, key, value):
        self._transaction.put(key, str(value))

    async def commit(self):
        try:
            await self._transaction.__aexit__(None, None, None)
        except ShardKVError as error:
            self.output.append(f"commit raises {type(error).__name__}")
        else:
            self.output.append("the clerk reports success")
        await asyncio.sleep(MOMENT_SECONDS)  # The participants get the decision in the background.
