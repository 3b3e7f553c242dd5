"""A node's logic: it stores its identity and assignments, sends heartbeats, and obeys the controllers' orders.

Like a kubelet, it reconciles its processes with a list. Unlike one, it treats its own disk as the authority:

- It runs its stored replicas while no controller replies, and a replica that a list omits stays as it is.
- It deletes a directory only on an order that names its group, replica and incarnation.
- It creates a directory at most once. Replica numbers only grow, and orders list all of a node's replicas. So
  once it has carried out orders, it never again creates a replica below their `next_replica`.
- It obeys only orders with its own founding id.
- It stops once the path of its directory leads elsewhere, because the directory there is another node.
- It remembers all nodes, so that any of them can lead it to the controllers.
- It does not run a replica that `shardkv recover` has abandoned, whatever its orders say (`abandonment.py`).

Disk, network, clock and processes are parameters, so the simulator runs this code.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from random import Random
from typing import Protocol

from google.protobuf.message import DecodeError

from shardkv.access.accounts import ACCOUNTS
from shardkv.raft import Directory, RelayingDialer, StorageError
from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.addresses import ControllerAddresses
from shardkv.shardctrler.client import (
    DISCOVERY_REPLICAS,
    AccessDenied,
    BadQuery,
    ControllerClient,
    ControllerUnavailable,
)
from shardkv.shardctrler.nodes.constants import CONTROLLERS
from shardkv.shardctrler.nodes.state import RUNNING, changed, check_node, checksum_of, describe_replica
from shardkv.wire.calls import NOT_FOUNDED, Code, ok_reply, reject
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.relayed_calls import SUPERVISOR_CALLS
from shardkv.wire.rpc.retries import call_once
from shardkv.wire.security.secrets import Secrets
from shardkv.wire.status import NodeReport
from shardkv.wire.util.backoff import delay_after
from shardkv.wire.util.checked_file import pack_file, unpack_file
from shardkv.wire.util.tasks import cancel, cancel_and_wait
from shardkv_ops.node.abandonment import QUESTION, Channel, NoticeReceiver, ReplicaFiles, describe_abandonment
from shardkv_ops.node.witness import Witness
from shardkv_ops.observe.collecting.node_reports import report_of
from shardkv_ops.planning.client import list_nodes
from shardkv_ops.planning.options import OPTIONS, NodeOptions
from shardkv_ops.planning.placement import REMOVED_ADVICE
from shardkv_ops.planning.timers import HeldTimers
from shardkv_ops.process.directory.identity import RENUMBERING_ADVICE, CannotStart, Identity, adopt_directory
from shardkv_ops.process.exit_report import ExitReason
from shardkv_ops.process.file_names import FOUNDING, NODE_FILE

log = logging.getLogger("shardkv.node.agent")

MAGIC, VERSION = b"SKVNODE\0", 1
MAX_FAILURE_LENGTH = 200  # The reason for a failure is truncated to this many characters.
MAX_RETIRED_NODES = 1000  # A node remembers this many decommissioned ones.
EMPTY_ADVICE = "a new cluster needs `shardkv init`; to join an existing one, --join must name a running node"
IS_EMPTY = f"{NOT_FOUNDED}: {EMPTY_ADVICE}; see `shardkv status`"
IS_REMOVED = f"the node {REMOVED_ADVICE}"


class Machine(ReplicaFiles, Protocol):
    """The replicas' directories and processes. A replica is identified by its `gid` and `replica`.

    All methods act on the directory that the node has locked, also if its path leads elsewhere by now.
    """

    engine: str  # The storage engine, as in `Identity`.

    def check_path(self) -> None:
        """Raise CannotStart unless the path of the node's directory still leads to the one that is locked."""

    def create_directory(self, replica: pb.Assignment) -> AbstractContextManager[Directory]:
        """Open the replica's directory, creating it durably if needed. Raises OSError, StorageError."""

    def incarnation(self, replica: pb.Assignment) -> int:
        """The incarnation in the directory's identity, or 0 if there is no readable one. Creates nothing."""

    async def delete(self, replica: pb.Assignment) -> None:
        """Delete the directory of a stopped replica, or what is left of it. Raises OSError."""

    async def run(self, replica: pb.Assignment, cluster: str, controllers: Sequence[str]) -> str | None:
        """Run the replica's process until it exits, and return the reason. When this is cancelled, it stops the
        process gracefully, and waits for it. The reason is an `ExitReason` if the process could be started.

        It also stops the process for a pause (`process/directory/pauses.py`), and returns None once that has
        ended.
        """

    def used_bytes(self, replica: pb.Assignment) -> int:
        """The approximate size of the directory. Each heartbeat calls this, so it must be cheap."""

    def spare_bytes(self) -> int:
        """The free disk space above the reserve, or 0."""


class NodeAgent:
    """One node. Create it with `open`, serve the calls to its port, and call `run`."""

    def __init__(
        self,
        stored: pb.NodeFile,
        node: pb.Node,
        join: Sequence[str],
        directory: Directory,
        machine: Machine,
        dialer: Dialer,
        rng: Random,
        options: NodeOptions,
        channel: Channel | None = None,
    ) -> None:
        self.node = node
        self._stored = stored  # The node's own state. `_store` writes it to the disk.
        self._join = tuple(join)
        self._directory = directory
        self._machine = machine
        self._rng = rng
        self._options = options
        self.controllers = ControllerAddresses(join)  # Other controller clients of this process may share it.
        if stored.controllers:
            self.controllers.update(stored.controllers, have_moved=True)
        # If the link to the controllers' leader is broken, another controller forwards the heartbeats.
        self._dialer = RelayingDialer(None, dialer, SUPERVISOR_CALLS, self._controllers_with)
        self._client = ControllerClient(self.controllers, self._dialer, rng)
        self.problem = ""  # Why the last heartbeat or its orders have failed.
        self.is_exposed = False  # Whether other machines can reach the node's ports, for `init`.
        self._written = stored  # The contents of the file, which may lag behind `_stored`.
        self._has_controllers = False  # The node's own controllers have replied to its last heartbeat.
        self._answered_at = asyncio.get_running_loop().time()  # When they last did, or when the node started.
        self._disk_failure = ""  # Why the last orders could not be carried out. Heartbeats report it.
        self.tls_problems: Callable[[], list[str]] = list  # It returns the problems of the node's TLS files.
        self.credentials: Callable[[], dict[str, object]] = dict  # It returns `Node.access` and `certificate`.
        self._nodes_checksum = checksum_of(stored.nodes)
        self._is_recovering = False  # The controllers' last reply had no orders, as before `rebuild-map`.
        self._lock = asyncio.Lock()  # It serializes the changes of `_stored`.
        self._processes: dict[int, asyncio.Task[None]] = {}  # The task that supervises each replica.
        self._failures: dict[int, str] = {}  # For each replica that keeps exiting, the last reason.
        self._timers = HeldTimers()  # The node keeps them for the next leader of the controllers.
        channel = channel or Channel(dialer, Secrets())
        self.notices = NoticeReceiver(self, machine, channel, options, self._begin_stop)
        self.witness = Witness(self, machine, channel, options, directory, self._list_nodes)

    @classmethod
    async def open(
        cls,
        node: pb.Node,
        join: Sequence[str],
        directory: Directory,
        machine: Machine,
        dialer: Dialer,
        rng: Random,
        options: NodeOptions = OPTIONS,
        channel: Channel | None = None,
    ) -> NodeAgent:
        """Load the node's identity, or give an empty directory a new one. `node` needs no id.

        Abandonment notices use `channel`, or else `dialer`. Raises CannotStart, OSError.
        """
        stored = read_node_file(directory)
        # A directory from another address may be part of a machine image, whose copies must not share an id.
        own = stored.id if stored is not None and stored.address == node.address else 0
        node = changed(node, id=own or rng.getrandbits(64) or 1)
        try:
            check_node(node)
        except ValueError as error:
            raise CannotStart(str(error)) from None
        check_address(stored, node.address)
        agent = cls(stored or pb.NodeFile(), node, join, directory, machine, dialer, rng, options, channel)
        await agent._store(changed(agent._stored, id=node.id, address=node.address))
        return agent

    @property
    def cluster(self) -> str:
        """The cluster's name, or an empty string until the node belongs to one."""
        return self._stored.founding.cluster

    @property
    def founding(self) -> int:
        """The cluster's founding id, or 0 until the node belongs to one."""
        return self._stored.founding.id

    @property
    def replicas(self) -> Sequence[pb.Assignment]:
        return self._stored.replicas

    @property
    def due_replicas(self) -> Sequence[pb.Assignment]:
        """The replicas that are assigned to run here, and whose directories are intact."""
        return [each for each in self.replicas if each.state in RUNNING and self._is_intact(each)]

    @property
    def is_removed(self) -> bool:
        """Whether the node has been decommissioned."""
        return self._stored.state == pb.Node.REMOVED

    @property
    def is_spare(self) -> bool:
        """Whether the node belongs to a cluster that has assigned it no replica of a group."""
        has_replicas = any(each.gid != CONTROLLERS and each.state in RUNNING for each in self.replicas)
        return self._stored.is_started and not self.is_removed and not has_replicas

    @property
    def nodes(self) -> Sequence[str]:
        """The addresses of the cluster's nodes, as far as this one knows them."""
        return self._stored.nodes or [node.address for node in self._stored.founding.nodes]

    @property
    def other_nodes(self) -> Sequence[str]:
        """The addresses of the other nodes, including those in --join that are not decommissioned."""
        return sorted({*self.nodes, *self._join} - {self.node.address, *self.retired_nodes})

    @property
    def retired_nodes(self) -> Sequence[str]:
        """The addresses of the nodes that were decommissioned while this one belonged to the cluster."""
        return self._stored.retired_nodes

    def _controllers_with(self, address: str) -> Sequence[str]:
        """All controllers, if one of them is at `address`. Heartbeats are also sent to the ports of nodes."""
        voters = self.controllers.voters
        return voters if address in voters else ()

    async def _list_nodes(self) -> pb.NodeList:
        return await list_nodes(self._client, self._options.call_seconds)

    async def _store(self, stored: pb.NodeFile) -> None:
        if stored != self._written:
            contents = stored.SerializeToString(deterministic=True)
            await self._directory.replace(NODE_FILE, pack_file(MAGIC, VERSION, contents))
        self._stored = self._written = stored

    # ---- Calls to the node's port

    def redirect(self) -> bytes:
        """The reply to any call for the controllers."""
        known = self._stored.controllers
        if not known:
            return reject(Code.RETRY, IS_EMPTY)
        return reject(Code.NOT_LEADER, known[0] if self._has_controllers else self._rng.choice(known))

    async def handle_found(self, payload: bytes) -> bytes:
        """Serve `node.found` (`founding.py`). The reply shows which founding the node has afterwards."""
        try:
            request = pb.FoundRequest.FromString(payload)
            async with self._lock:
                self._machine.check_path()
                await self._found(request)
        except DecodeError as error:
            return reject(Code.BAD_REQUEST, f"malformed request: {error}")
        except (CannotStart, OSError, StorageError) as error:
            return reject(Code.BAD_REQUEST, f"the node cannot write to its directory: {error}")
        return ok_reply(self._info().SerializeToString())

    async def handle_notice_call(self, method: str, payload: bytes) -> bytes:
        """Serve one of `NOTICE_CALLS`."""
        if method == QUESTION:
            return await self.witness.handle_question(payload)
        return await self.notices.handle_invitation(payload)

    def report(self, data: str) -> NodeReport:
        """The report for `node.status`. `data` is the path of the node's directory."""
        report = report_of(self._info(), data)
        abandoned = {replica.replica for replica in self.due_replicas if self.notices.is_stopped(replica)}
        for hosted in report.replicas:
            hosted.is_abandoned = hosted.replica in abandoned
        return report | NodeReport(
            is_recovering=self._has_controllers and self._is_recovering,
            unanswered_seconds=int(asyncio.get_running_loop().time() - self._answered_at),
            lacks_space=not self._machine.spare_bytes(),
            controllers=list(self._stored.controllers),
            nodes=list(self.nodes or self._join),
        )

    def _info(self) -> pb.NodeInfo:
        return pb.NodeInfo(
            heartbeat=self._heartbeat(),
            founding=self._stored.founding,
            join=self._join,
            is_started=self._stored.is_started,
            has_controllers=self._has_controllers,
            is_exposed=self.is_exposed,
        )

    async def _found(self, request: pb.FoundRequest) -> None:
        founding, own = request.founding, self._stored.founding
        if not founding.id or own.id not in (0, founding.id):
            return
        if not own.id or founding.generation > own.generation:
            stored = changed(self._stored, is_started=False)
            stored.founding.CopyFrom(founding)
            await self._store(stored)
        if request.start and founding == self._stored.founding and not self._stored.is_started:
            orders = pb.Orders(settings=founding.settings, state=self._stored.state)
            orders.controllers.extend(each.address for each in founding.controllers)
            orders.replicas.extend(each for each in founding.controllers if each.node == self.node.id)
            await self._obey(orders)
            self._start_processes()

    # ---- Heartbeats and orders

    async def run(self) -> None:
        """Run until cancelled, and then stop all processes.

        Raises CannotStart if the controllers reject a node that does not belong to their cluster yet, or if the
        path of its directory leads elsewhere.
        """
        jobs = (self.notices.ask_all, self.witness.follow_missing_nodes, self.witness.invite_missing_nodes)
        tasks = [asyncio.get_running_loop().create_task(job()) for job in jobs]
        try:
            await self._wait_for_notices()
            # The replicas of groups wait for one heartbeat, because they may have been replaced meanwhile.
            self._start_processes(only_controllers=True)
            while True:
                problem = await self._exchange()
                # The text of an outage changes with each attempt, so only its beginning is logged.
                if problem != self.problem and (problem == IS_REMOVED or not self.problem):
                    log.warning("%s", problem)
                self.problem = problem
                async with self._lock:
                    self._machine.check_path()
                    self._start_processes()
                await self.notices.store_markers()
                for task in tasks:
                    if task.done():
                        task.result()  # An unexpected error ends the node.
                if not self._has_controllers:  # All controllers and all --join nodes may have been replaced.
                    await self._discover()
                await asyncio.sleep(self._options.heartbeat_seconds)
        finally:
            cancel(*tasks)
            await self._stop(list(self._processes))
            await cancel_and_wait(*tasks)
            await self.notices.close()
            await self._dialer.close()

    async def _wait_for_notices(self) -> None:
        """Wait until all other nodes have replied or failed, but not for long. A later notice counts too."""
        for replica in filter(self.notices.is_stopped, self.due_replicas):
            log.error("%s", describe_abandonment(replica))
        if self.due_replicas:
            with suppress(TimeoutError):
                await asyncio.wait_for(self.notices.has_asked_all.wait(), self._options.heartbeat_seconds)
            self._machine.check_path()

    async def _discover(self) -> None:
        """Look for the controllers through this node's replicas, and through a few of the other nodes."""

        async def try_node(address: str) -> None:
            result = await call_once(self._dialer, address, "node.found", b"", self._options.call_seconds)
            if result.code is not Code.OK:
                return
            with suppress(ValueError, DecodeError):
                info = pb.NodeInfo.FromString(result.body)
                if info.has_controllers and info.founding.id == self._stored.founding.id:
                    self.controllers.add_hints([address])  # That node's port redirects to the leader.

        others = [address for address in self.nodes if address not in (self.node.address, *self._join)]
        await asyncio.gather(
            self._client.discover([each.address for each in self.replicas if each.gid]),
            *map(try_node, self._rng.sample(others, min(len(others), DISCOVERY_REPLICAS))),
        )

    def _heartbeat(self) -> pb.Heartbeat:
        stored, machine = self._stored, self._machine
        heartbeat = pb.Heartbeat(
            founding=stored.founding.id,
            generation=stored.founding.generation,
            node=changed(self.node, state=stored.state, **self.credentials()),
            settings=stored.settings,
            spare_bytes=machine.spare_bytes(),
            failure=self._disk_failure,
            nodes_checksum=self._nodes_checksum,
            tls_problems=self.tls_problems(),
            old_machines=self.witness.old_machines(),
        )
        for replica in stored.replicas:
            failure = self._failures.get(replica.replica, "")
            heartbeat.replicas.add(
                assignment=replica,
                is_missing=not self._is_intact(replica),
                failure=failure[:MAX_FAILURE_LENGTH],
                corrupt_log=failure.corrupt_log if isinstance(failure, ExitReason) else None,
                bytes=machine.used_bytes(replica),
            )
        return heartbeat

    async def _exchange(self) -> str:
        """Send a heartbeat, and carry out the orders. Returns what went wrong, if anything."""
        self._machine.check_path()
        heartbeat = self._heartbeat()
        await self._stop([local.assignment.replica for local in heartbeat.replicas if local.is_missing])
        clock = asyncio.get_running_loop().time
        self._timers.add_to(heartbeat, clock())
        try:
            body = await self._client.call("ctl.heartbeat", heartbeat, self._options.call_seconds)
            orders = pb.Orders.FromString(body)
        except (AccessDenied, BadQuery, ControllerUnavailable, DecodeError) as error:
            self._has_controllers = False
            if isinstance(error, AccessDenied | BadQuery) and not self._stored.founding.id:
                raise CannotStart(f"the controllers reject this node: {error}") from None
            hint = "" if self._stored.founding.id else f" ({EMPTY_ADVICE})"
            return f"the node gets no orders{hint}: {error}"
        try:
            async with self._lock:
                self._machine.check_path()
                own = self._stored.founding
                if own.id not in (0, orders.founding) or orders.generation < own.generation:
                    # A new client begins at a random address, and so does not stay with these controllers.
                    self._client = ControllerClient(self.controllers, self._dialer, self._rng)
                    self._has_controllers = False
                    return "the node ignores orders from the controllers of another cluster"
                self._has_controllers, self._answered_at = True, clock()
                self._timers.take_from(orders, clock())
                self._is_recovering = bool(heartbeat.founding) and not orders.HasField("settings")
                if (own.id, own.generation) != (orders.founding, orders.generation):
                    stored = changed(self._stored)
                    founding = pb.Founding(
                        id=orders.founding, generation=orders.generation, cluster=orders.cluster
                    )
                    stored.founding.CopyFrom(founding)
                    await self._store(stored)
                await self._obey(orders)
        except (OSError, StorageError) as error:
            self._disk_failure = str(error)[:MAX_FAILURE_LENGTH]
            return f"the node cannot carry out its orders: {error}"
        self._disk_failure = ""
        return IS_REMOVED if self.is_removed else ""

    async def _obey(self, orders: pb.Orders) -> None:
        """Carry out orders, except for starting processes. Repeating them after a crash does no harm."""
        # These are the replicas as they will be afterwards. `_stored` gets the new ones only with the file.
        replicas = {each.replica: each for each in self._stored.replicas}
        # After a failure, the other orders still apply, since a deletion may free the space.
        creation_failure = await self._merge_orders(orders, replicas)

        # Stops, deletions and addresses take effect before the file is written, which fails on a full disk.
        # Each time, `_stored` is copied first, because `_written` may be the same object.
        self._stored = changed(self._stored)
        self._adopt_addresses(orders)
        for own in self._stored.replicas:
            own.state = replicas[own.replica].state
        await self._stop([number for number, each in replicas.items() if each.state not in RUNNING])
        deletion_failure = await self._drop_deleted(replicas)
        remaining = [changed(each) for each in self._stored.replicas if each.replica in replicas]
        self._stored = changed(self._stored)
        self._stored.ClearField("replicas")
        self._stored.replicas.extend(remaining)

        failure = deletion_failure or creation_failure
        # Recovering controllers send no orders, so a repeated `init --recover` must still start this node's.
        stored = changed(self._stored, is_started=self._stored.is_started or orders.HasField("settings"))
        stored.ClearField("replicas")
        stored.replicas.extend(replicas.values())
        # With the settings, the node promises never to create a replica below their `next_replica`. So it
        # adopts them only if they are present and not older than its own, and all orders have succeeded.
        if orders.settings.next_replica >= max(1, stored.settings.next_replica) and failure is None:
            stored.settings.CopyFrom(orders.settings)
            stored.state = orders.state
        await self._store(stored)
        if failure is not None:
            raise failure

    async def _merge_orders(self, orders: pb.Orders, replicas: dict[int, pb.Assignment]) -> Exception | None:
        """Give `replicas` their ordered states, and create the new ones. Returns the last failure, if any."""
        failure = None
        for order in orders.replicas:
            own = replicas.get(order.replica)
            if own is not None and own.gid == order.gid and order.incarnation in (0, own.incarnation):
                is_vague_deletion = order.state == pb.Assignment.DELETING and not order.incarnation
                if not is_vague_deletion:
                    replicas[order.replica] = changed(own, state=order.state)
            elif own is None and self._may_create(order):
                try:
                    replicas[order.replica] = await self._create(order)
                except (OSError, StorageError) as error:
                    failure = error
        return failure

    def _adopt_addresses(self, orders: pb.Orders) -> None:
        self._stored.controllers[:] = orders.controllers
        self.controllers.update(orders.controllers, have_moved=True)
        if orders.nodes:
            present = set(orders.nodes)
            retired = [address for address in (*self.retired_nodes, *self.nodes) if address not in present]
            self._stored.retired_nodes[:] = retired[-MAX_RETIRED_NODES:]
            self._stored.nodes[:] = orders.nodes
            self._nodes_checksum = checksum_of(orders.nodes)

    async def _drop_deleted(self, replicas: dict[int, pb.Assignment]) -> Exception | None:
        """Delete directories as ordered, and drop the stopped `replicas` that have none any more.

        Returns the last failure, if any.
        """
        failure = None
        for number, replica in list(replicas.items()):
            if replica.state in RUNNING:
                continue
            # This is 0 if the directory is gone, or if an interrupted deletion has removed its identity.
            incarnation = self._machine.incarnation(replica)
            if replica.state == pb.Assignment.DELETING and incarnation in (0, replica.incarnation):
                log.info("deleting %s", describe_replica(replica))
                try:
                    await self._machine.delete(replica)
                    del replicas[number]
                except OSError as error:
                    failure = error
            elif incarnation == 0:
                del replicas[number]  # An operator has deleted the directory.
        return failure

    def _may_create(self, order: pb.Assignment) -> bool:
        is_new = not order.incarnation and order.replica >= self._stored.settings.next_replica
        return is_new and order.state in RUNNING and order.node == self.node.id

    async def _create(self, order: pb.Assignment) -> pb.Assignment:
        """Create a replica's directory, or reuse that of an interrupted attempt, which has never run."""
        founding = self._stored.founding
        incarnation = self._rng.getrandbits(64) or 1
        first = dict(sorted(order.first_members.items()))
        wanted = Identity(founding.cluster, order.gid, order.replica, self._machine.engine, incarnation, first)
        with self._machine.create_directory(order) as directory:
            identity = await adopt_directory(directory, wanted, describe_replica(order))
            if any(each.replica == order.replica for each in founding.controllers):
                await directory.replace(FOUNDING, founding.SerializeToString(deterministic=True))
                if ACCOUNTS in self._directory.names():
                    with suppress(OSError):  # After `init --recover`, revoked nodes must stay out.
                        await directory.replace(ACCOUNTS, self._directory.read(ACCOUNTS))
        log.info("created %s", describe_replica(order))
        return changed(order, incarnation=identity.incarnation, reason="")

    # ---- Processes

    def _is_intact(self, replica: pb.Assignment) -> bool:
        return self._machine.incarnation(replica) == replica.incarnation

    def _start_processes(self, only_controllers: bool = False) -> None:
        for replica in self._stored.replicas:
            task = self._processes.get(replica.replica)
            if task is not None and task.done() and not task.cancelled():
                task.result()  # An unexpected error ends the node.
            if replica.state not in RUNNING:
                self.notices.log_overruled(replica)
            is_due = replica.state in RUNNING and (replica.gid == CONTROLLERS or not only_controllers)
            is_idle = task is None or task.done()
            if is_due and is_idle and self._is_intact(replica) and not self.notices.is_stopped(replica):
                self._processes[replica.replica] = asyncio.get_running_loop().create_task(
                    self._supervise(replica)
                )

    def _begin_stop(self, replica: pb.Assignment) -> None:
        """Stop a replica without waiting for it. Its task stays listed, so that `_stop` can wait."""
        task = self._processes.get(replica.replica)
        if task is not None and not task.cancelling():
            task.cancel()
        self._failures.pop(replica.replica, None)

    async def _stop(self, numbers: Sequence[int]) -> None:
        tasks = [self._processes[number] for number in numbers if number in self._processes]
        for task in tasks:
            if not task.cancelling():  # A second cancellation would interrupt the graceful stop.
                task.cancel()
        if tasks:
            await asyncio.wait(tasks)  # If this is cancelled, `run` still finds the tasks and waits for them.
        for number in numbers:
            self._processes.pop(number, None)
            self._failures.pop(number, None)

    async def _supervise(self, replica: pb.Assignment) -> None:
        """Restart a replica's process with backoff, for as long as its directory exists."""
        loop, options = asyncio.get_running_loop(), self._options
        exits = 0  # The exits since the process was last stable.

        def become_stable() -> None:
            nonlocal exits
            exits = 0
            self._failures.pop(replica.replica, None)

        task = asyncio.current_task()
        assert task is not None
        # A process that is already stopping for a pause absorbs a cancellation.
        while self._is_intact(replica) and not task.cancelling():
            timer = loop.call_later(options.stable_seconds, become_stable)
            try:
                # The node's own port redirects to the controllers, wherever they move.
                reason = await self._machine.run(
                    replica, self.cluster, [self.node.address, *self._stored.controllers]
                )
            finally:
                timer.cancel()
            if reason is None:
                continue  # A pause is no failure, so it neither counts nor needs a backoff.
            log.warning("%s has exited: %s", describe_replica(replica), reason)
            exits += 1
            if exits >= options.failing_exits:
                self._failures[replica.replica] = reason or "it exits"
            await asyncio.sleep(delay_after(exits - 1, options.restart_seconds))


def check_address(stored: pb.NodeFile | None, address: str) -> None:
    """Raise CannotStart if a member of a cluster starts at another address, since its groups store that."""
    if stored is not None and stored.founding.id and stored.address != address:
        raise CannotStart(
            f"the directory belongs to the node at {stored.address}, not {address}, and a node's address is "
            "permanent. Start it with that --address and --port; --listen can bind another one. To move one "
            "machine, add a new node with another --data, and run "
            f"`shardkv admin node decommission {stored.address}`. {RENUMBERING_ADVICE}"
        )


def read_node_file(directory: Directory) -> pb.NodeFile | None:
    """The stored identity and assignments, or None if the directory has none. Raises CannotStart."""
    if NODE_FILE not in directory.names():
        return None
    return decode_node_file(lambda: directory.read(NODE_FILE))


def decode_node_file(read: Callable[[], bytes]) -> pb.NodeFile:
    """Raises CannotStart."""
    try:
        return pb.NodeFile.FromString(unpack_file(MAGIC, VERSION, read()))
    except OSError as error:
        raise CannotStart(
            f"cannot read the file {NODE_FILE!r} in the data directory: {error}. Check its owner and the disk"
        ) from None
    except (ValueError, DecodeError) as error:
        raise CannotStart(
            f"the file {NODE_FILE!r} in the data directory is unusable: {error}. Start a new node with another "
            "--data, and keep this directory until `shardkv status` shows that its replicas are replaced"
        ) from None
