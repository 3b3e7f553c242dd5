"""The real `agent.Machine`: each replica has a directory below --data, and runs as a `shardkv serve` child."""

import asyncio
import logging
import os
import signal
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import lru_cache
from pathlib import Path

from shardkv.raft import Directory, RealDirectory, spare_bytes
from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.state import describe_replica, directory_name
from shardkv.wire.util.file_permissions import DIRECTORY_MODE, FILE_MODE
from shardkv.wire.util.files import sync_directory
from shardkv.wire.util.platform import die_with_parent
from shardkv.wire.util.volumes import free_bytes
from shardkv_ops.node.data_directory import HERE, DataDirectory
from shardkv_ops.node.grpc_port import GrpcPort
from shardkv_ops.node.options import WEB_OFFSET, SupervisorOptions, metrics_address
from shardkv_ops.node.retired_logs import retire, trim_retired
from shardkv_ops.observe.exporting.log_output import MAX_LOG_BYTES, rotate_if_long
from shardkv_ops.process.child import (
    ABANDONED_VARIABLE,
    FOUNDING_VARIABLE,
    HANDOFF_VARIABLE,
    STOP_SECONDS,
    exit_reason,
    format_abandoned,
    serve_command,
    spawn,
)
from shardkv_ops.process.directory.identity import Identity
from shardkv_ops.process.directory.pauses import PAUSE_POLL_SECONDS, DirectoryLock, is_pause_requested
from shardkv_ops.process.exit_report import EXIT_REPORT_VARIABLE, ExitReason, ExitReportPipe
from shardkv_ops.process.file_names import IDENTITY, LOG_FILE

log = logging.getLogger("shardkv.node.machine")

SURVEY_SECONDS = 10.0  # The interval at which the directories are measured.


class RealMachine:
    """The directories and processes of one node's replicas. All paths are relative (`data_directory.py`)."""

    engine = "rocksdb"

    def __init__(self, options: SupervisorOptions, node: pb.Node, directory: DataDirectory) -> None:
        self._options, self._node, self._directory = options, node, directory
        self._sizes: dict[str, int] = {}  # The bytes in each directory at the last survey, by its name.
        self._is_trim_due = True  # The retired audit logs may exceed their bound, as after a crash.
        self._trim_lock = asyncio.Lock()
        self.grpc_port = GrpcPort()
        self._die_with_parent = die_with_parent()
        self.founding: Callable[[], int] = int  # It returns the cluster's founding id.
        self.abandoned: Callable[[], list[tuple[int, int]]] = list  # See `Witness.abandoned_replicas`.
        # The node has resolved all options. A variable that was meant for a command must not override them.
        self._variables = {name: value for name, value in os.environ.items() if not name.startswith("SHARDKV_")}

    def _path(self, replica: pb.Assignment) -> Path:
        return HERE / directory_name(replica)

    def check_path(self) -> None:
        self._directory.check_path()

    @contextmanager
    def create_directory(self, replica: pb.Assignment) -> Iterator[Directory]:
        # This fails if the node's own directory has vanished, which must not be created again.
        self._path(replica).mkdir(DIRECTORY_MODE, exist_ok=True)
        with closing(RealDirectory(self._path(replica))) as directory:
            yield directory

    def incarnation(self, replica: pb.Assignment) -> int:
        file = self._path(replica) / IDENTITY
        try:
            found = file.stat()
            return _read_incarnation(file, found.st_ino, found.st_ctime_ns)
        except OSError, ValueError:
            return 0

    async def delete(self, replica: pb.Assignment) -> None:
        if self._path(replica).exists():
            await asyncio.to_thread(retire, self._path(replica), replica.incarnation)
            await self._trim_retired_logs()

    async def _trim_retired_logs(self) -> None:
        """A failure, as on a full disk, must not hold up the node's orders. The next survey tries again."""
        async with self._trim_lock:
            self._is_trim_due = True
            with suppress(OSError):
                await asyncio.to_thread(trim_retired, HERE)
                self._is_trim_due = False

    def read_file(self, replica: pb.Assignment, name: str) -> bytes:
        return (self._path(replica) / name).read_bytes()

    async def create_marker(self, replica: pb.Assignment, name: str) -> None:
        (self._path(replica) / name).touch(
            FILE_MODE
        )  # An empty file needs no block, so a full disk may take it.
        await asyncio.to_thread(sync_directory, self._path(replica))

    def used_bytes(self, replica: pb.Assignment) -> int:
        return self._sizes.get(directory_name(replica), 0)

    def spare_bytes(self) -> int:
        try:
            return spare_bytes(free_bytes(HERE), self._options.reserve_bytes)
        except OSError:
            return 0

    async def survey(self) -> None:
        """Measure the directories and bound the retired logs, until cancelled."""
        while True:
            with suppress(OSError):  # The heartbeats report a disk that fails.
                self._sizes = await asyncio.to_thread(_survey, HERE)
            if self._is_trim_due:
                await self._trim_retired_logs()
            await asyncio.sleep(SURVEY_SECONDS)

    # ---- Processes

    def command(self, replica: pb.Assignment, cluster: str, controllers: Sequence[str]) -> list[str]:
        options = self._options
        values = {"id": replica.replica, "join": replica.address, "data": HERE}
        values |= {"cluster": cluster, "secret-file": options.secret_file}
        if options.tls is not None:
            tls = options.tls
            values |= {"tls-cert": tls.cert, "tls-key": tls.key, "tls-ca": tls.ca, "tls-crl": tls.crl}
        if options.listen:
            values["listen"] = options.bound(replica.address)
        if options.has_metrics:
            values["metrics"] = options.bound(metrics_address(self._node, replica))
        if replica.gid:
            values |= {"gid": replica.gid, "controllers": ",".join(dict.fromkeys(controllers))}
        elif options.has_web:
            values["web"] = options.bound(options.address(WEB_OFFSET))
        return [
            *serve_command("group" if replica.gid else "controller"),
            *(f"--{name}={value}" for name, value in values.items() if value is not None),
            *(options.group_arguments if replica.gid else options.controller_arguments),
        ]

    async def run(self, replica: pb.Assignment, cluster: str, controllers: Sequence[str]) -> str | None:
        path = self._path(replica)
        if not is_pause_requested(path):
            with ExitStack() as stack:
                reason = await self._run_process(replica, cluster, controllers, stack)
            if reason is not None:
                return reason
        log.warning("%s stays stopped while a command such as `recover` locks it", describe_replica(replica))
        while is_pause_requested(path):
            await asyncio.sleep(PAUSE_POLL_SECONDS)
        return None

    async def offer_pauses(self, lock: DirectoryLock) -> None:
        """Lock the node's directory, to show that it obeys requests for a pause. Runs until cancelled."""
        with suppress(OSError):  # If the file system has no such locks, `recover` needs a stopped node.
            await lock.acquire_shared()
        await asyncio.Event().wait()

    async def _run_process(
        self, replica: pb.Assignment, cluster: str, controllers: Sequence[str], stack: ExitStack
    ) -> str | None:
        """Returns why the process has exited, or None if it was stopped for a pause.

        `stack` gets what must be closed afterwards.
        """
        path, loop = self._path(replica), asyncio.get_running_loop()
        command = self.command(replica, cluster, controllers)
        variables = self._variables | {FOUNDING_VARIABLE: str(self.founding())}
        variables[ABANDONED_VARIABLE] = format_abandoned(self.abandoned())
        handoff = ExitStack()  # Until it is closed, the node passes gRPC connections to the process.
        inherited = []  # The descriptors that the process inherits.
        # Only a running replica rotates its log, but one may keep failing before it has set up its logging.
        rotate_if_long(path / LOG_FILE, MAX_LOG_BYTES)
        try:
            if replica.gid:
                inherited.append(handoff.enter_context(self.grpc_port.add_replica()))
                variables[HANDOFF_VARIABLE] = str(inherited[0])
            report = stack.enter_context(closing(ExitReportPipe()))
            inherited.append(report.write_end)
            variables[EXIT_REPORT_VARIABLE] = str(report.write_end)
            child = spawn(command, path, path, variables, self._die_with_parent, inherited)
        except OSError as error:
            handoff.close()
            return f"it cannot be started: {error}"
        shown = self._options.data / path
        log.info("started %s as process %d, with its log in %s", describe_replica(replica), child.pid, shown)
        with ThreadPoolExecutor(1) as waiter:
            exited = loop.run_in_executor(waiter, child.wait)
            try:
                while not exited.done():
                    if is_pause_requested(path):
                        return None
                    await asyncio.wait([exited], timeout=PAUSE_POLL_SECONDS)
            finally:
                handoff.close()
                child.send_signal(signal.SIGTERM)  # The replica hands over its leadership, and then exits.
                timer = loop.call_later(STOP_SECONDS, child.kill)
                while not exited.done():
                    with suppress(asyncio.CancelledError):  # The first cancellation is still on its way.
                        await asyncio.wait([exited])
                timer.cancel()
        return ExitReason(exit_reason(child.returncode, path, "fewer --slots need less"), report.read())


@lru_cache(maxsize=4096)
def _read_incarnation(file: Path, inode: int, changed_ns: int) -> int:
    """Each heartbeat needs the incarnations, so a file is read again only after it has changed."""
    return Identity.decode(file.read_bytes()).incarnation


def _survey(data: Path) -> dict[str, int]:
    """Return the sizes of the replicas' directories by name."""
    sizes = {}
    for directory in (identity.parent for identity in data.glob(f"*/{IDENTITY}")):
        sizes[directory.name] = 0
        for parent, _, names in os.walk(directory):
            for name in names:
                with suppress(OSError):  # A compaction may have deleted the file.
                    sizes[directory.name] += os.lstat(f"{parent}/{name}").st_size
    return sizes
