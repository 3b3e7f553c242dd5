"""A fork server for tests: it forks shardkv processes from one that has already imported shardkv, which takes
0.05 s of CPU instead of 0.6 s.

Without it, most of the suite's time would go to the imports of a thousand short commands and servers. A process
from the fork server (the *nursery*) is a real process, with its own arguments, environment, files and session.
`install` makes `subprocess` use the nursery for them. Any other program, Python or locale starts as usual. Each
earlier release has a nursery of its own.

A node's replicas start as usual, as its children. But on a machine with its own nursery (`machine_scripts`),
or with the fixture `replicas_from_nursery`, they are children of the nursery. That kills them when their node
ends, as the kernel would.

When a test worker ends, even by SIGKILL, its nursery kills every process that its tests have left running.
"""

import atexit
import ctypes
import fcntl
import gc
import importlib.util
import inspect
import marshal
import os
import pkgutil
import resource
import select
import shlex
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

MODULE = "shardkv"
OURS = (
    [sys.executable, "-m", MODULE],
    [sys.executable, "-P", "-m", MODULE],
    [sys.executable, "-P", "-m", "shardkv.cli.main"],  # The last release starts its servers so. Delete in 0.20.
)
INTO = ["ip", "netns", "exec"]  # This and the name of a network namespace may precede a command.
# The bytes reserved for a child's arguments, where `ps` and `Process.running` read them. Longer commands start
# as usual. Each unused byte appears as an empty argument, which slows down every search for servers.
PADDING = 2 << 10
# These variables are read when Python starts, so a forked child cannot change them.
READ_AT_START = ("PYTHON", "LC_", "LANG", "LD_", "TZ", "GRPC_", "RUST_")
LIMITS = (resource.RLIMIT_NOFILE, resource.RLIMIT_FSIZE)
MAX_EXEC_SECONDS = 10  # The cleanup waits this long for a process to load its program.
CLONE_NEWNET = 0x40000000
MACHINE = "machine"  # This argument lets a nursery listen at the next address, which is per network namespace.
MACHINE_ADDRESS = b"\0nursery"
MAX_FILES = 8  # A request may pass this many descriptors, including the three standard ones.
REAL_POPEN = subprocess.Popen

OWNER = "NURSERY_OWNER"  # All descendants of a test worker inherit this variable, which names the worker.
FORK_REPLICAS = "NURSERY_FORK_REPLICAS"  # A node with this variable gets its replicas from the nursery.

# The address of each nursery of this test worker, by the PYTHONPATH of its code. It is empty until the nursery
# has started. Forked children inherit the address of their own nursery.
_addresses = {os.environ.get("PYTHONPATH"): b""}
_starting = threading.Lock()


class FromNursery(subprocess.Popen):  # type: ignore[type-arg]
    """A `subprocess.Popen` whose child is started and reaped by the nursery."""

    _line: socket.socket | None = None  # The connection on which the nursery reports the child's exit status.

    def _execute_child(self, *given: Any) -> None:
        original = REAL_POPEN._execute_child  # type: ignore[attr-defined]
        popen_arguments = inspect.signature(original).bind(self, *given).arguments
        environment = os.environ if popen_arguments["env"] is None else popen_arguments["env"]
        _start_nursery(OWN_PATH)  # It also cleans up after programs that it has not started.
        line = _line(environment.get("PYTHONPATH")) if _is_ours(popen_arguments) else None
        if line is None:
            original(self, *given)
            return
        self._line = line
        arguments, network = _split(popen_arguments["args"])
        request = marshal.dumps(
            {
                "arguments": list(map(str, arguments)),  # `marshal` takes no subclass of `str`.
                "network": str(network),
                "directory": os.path.realpath(popen_arguments["cwd"] or "."),
                "environment": {str(name): str(value) for name, value in environment.items()},
                "is_leader": bool(popen_arguments["start_new_session"]),
                "ends_with_caller": popen_arguments["preexec_fn"] is not None,  # See `_is_ours`.
                "descriptors": list(popen_arguments["pass_fds"]),
                "umask": _umask(),
                "limits": [(limit, resource.getrlimit(limit)) for limit in LIMITS],
            }
        )
        ends = popen_arguments["p2cread"], popen_arguments["c2pwrite"], popen_arguments["errwrite"]
        files = [own if end == -1 else end for own, end in enumerate(ends)]
        socket.send_fds(line, [len(request).to_bytes(4)], [*files, *popen_arguments["pass_fds"]])
        line.sendall(request)
        self.pid = int.from_bytes(line.recv(4, socket.MSG_WAITALL))
        self._child_created = True
        pipes = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
        self._close_pipe_fds(*(popen_arguments[end] for end in pipes))  # type: ignore[attr-defined]

    def __del__(self) -> None:
        # The nursery reaps the child, so `subprocess` must not keep this object to poll it later.
        if self._line is None:
            super().__del__()
        else:
            self._line.close()

    def _internal_poll(self, *given: Any, **named: Any) -> int | None:
        if self._line is None:
            return REAL_POPEN._internal_poll(self, *given, **named)  # type: ignore[attr-defined]
        return self._ended(self._line, 0)

    def _wait(self, timeout: float | None) -> int:
        if self._line is None:
            return REAL_POPEN._wait(self, timeout)  # type: ignore[attr-defined]
        status = self._ended(self._line, timeout)
        if status is None:
            assert timeout is not None
            raise subprocess.TimeoutExpired(self.args, timeout)
        return status

    def _ended(self, line: socket.socket, timeout: float | None) -> int | None:
        if self.returncode is None:
            look = select.poll()
            look.register(line, select.POLLIN)
            if look.poll(None if timeout is None else timeout * 1000):
                status = line.recv(4, socket.MSG_PEEK)  # Only peek, because another thread may be waiting too.
                self.returncode = int.from_bytes(status, signed=True) if status else -signal.SIGKILL
        return self.returncode


def _umask() -> int:
    """`os.umask` cannot read the mask without changing it for all threads."""
    return int(Path("/proc/self/status").read_text().partition("Umask:")[2].split()[0], 8)


def _split(arguments: list[str]) -> tuple[list[str], str]:
    """The command itself, and the network namespace in which it shall run."""
    return (arguments[4:], arguments[3]) if arguments[:3] == INTO else (arguments, "")


def _is_ours(popen_arguments: Mapping[str, Any]) -> bool:
    if not isinstance(popen_arguments["args"], list):
        return False
    (arguments, _), environment = _split(popen_arguments["args"]), popen_arguments["env"]
    before_exec = popen_arguments["preexec_fn"]
    is_plain = before_exec is None and not popen_arguments["pass_fds"]
    is_replica = getattr(before_exec, "__qualname__", "").startswith("die_with_parent.")
    takes_replicas = _addresses[OWN_PATH] == MACHINE_ADDRESS or FORK_REPLICAS in os.environ
    return (
        any(arguments[: len(ours)] == ours for ours in OURS)
        and sum(len(os.fsencode(argument)) + 1 for argument in arguments) < PADDING
        and (environment is None or _at_start(environment) == AT_START)
        and (is_plain or (is_replica and takes_replicas))
        and os.path.isdir(popen_arguments["cwd"] or ".")
    )


def _at_start(environment: Mapping[str, str]) -> dict[str, str]:
    names = environment.keys() - {"PYTHONPATH"}
    return {name: environment[name] for name in names if name.startswith(READ_AT_START)}


AT_START, OWN_PATH = _at_start(os.environ), os.environ.get("PYTHONPATH")


def _line(path: str | None) -> socket.socket | None:
    """Open a connection to the nursery for this PYTHONPATH. Returns None if there is none."""
    if path not in _addresses:
        return None
    _start_nursery(path)
    line = socket.socket(socket.AF_UNIX)
    try:
        line.connect(_addresses[path])
    except OSError:
        line.close()
        return None
    return line


def install() -> None:
    """Let this process start its children through a nursery, which begins with the first request and ends with
    this process.
    """
    if sys.platform == "linux":
        subprocess.Popen = FromNursery  # type: ignore[misc]
        os.environ[OWNER] = f"{os.getpid()}-{time.time_ns()}"


def add_release(code: Path) -> None:
    """Use a nursery for the commands whose PYTHONPATH is `code`."""
    _addresses.setdefault(str(code), b"")


def shell_command() -> list[str]:
    """Return a replacement for `shardkv` in shell scripts, which runs the command in the nursery."""
    if subprocess.Popen is not FromNursery:
        return OURS[1]
    _start_nursery(OWN_PATH)
    return _relay_command(_addresses[OWN_PATH])


def machine_scripts() -> tuple[str, str]:
    """Return two shell scripts for a machine that has its own namespaces, and so needs its own nursery.

    The first runs that nursery until its input is closed. The second replaces `shardkv` on every machine, and
    uses the nursery on those that have one. There, NURSERY_PID_FILE lets it start a service: the command goes
    on in a session of its own, and that file gets its process id.
    """
    serve = shlex.join([sys.executable, "-P", __file__, MACHINE, "3", "", " " * PADDING])
    relay = shlex.join(_relay_command(MACHINE_ADDRESS))
    return (
        f"exec {serve} 3<&0 < /dev/null",
        f'[ ! -e "$HOME/.nursery" ] || exec {relay} "$@"\nexec {shlex.join(OURS[1])} "$@"',
    )


def _relay_command(address: bytes) -> list[str]:
    relay = Path(__file__).with_name("nursery_relay.py")
    return [sys.executable, "-S", "-P", str(relay), address.hex(), str(PADDING)]


def _start_nursery(path: str | None) -> None:
    """Start the nursery for this PYTHONPATH, unless it is running."""
    with _starting:
        if not _addresses[path]:
            _addresses[path] = _spawn_nursery(path)


def _spawn_nursery(path: str | None) -> bytes:
    # The first test to start a process may have changed the environment.
    environment = {name: value for name, value in os.environ.items() if not name.startswith(READ_AT_START)}
    environment |= AT_START | ({} if path is None else {"PYTHONPATH": path})
    owner = environment.get(OWNER, "") if path == OWN_PATH else ""
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("")  # The kernel chooses the address.
        listener.listen(64)
        life, _ = os.pipe()  # The pipe is never written to. It closes when this process exits.
        REAL_POPEN(
            [sys.executable, "-P", __file__, str(listener.fileno()), str(life), owner, " " * PADDING],
            stdin=subprocess.DEVNULL,
            pass_fds=[listener.fileno(), life],
            cwd="/",
            env=environment,
            start_new_session=True,  # Ctrl-C must reach only the tests.
        )
        os.close(life)
        return listener.getsockname()


# ---- The nursery process


def _import_everything() -> None:
    importlib.import_module(f"{MODULE}.__main__")
    # The last release has everything below `shardkv`. Delete in 0.20.
    # This looks for a file, because an updated checkout keeps the old folders for their bytecode.
    is_last_release = importlib.util.find_spec("shardkv.cli.command_table") is not None
    operations = "shardkv" if is_last_release else "shardkv_ops"
    commands = importlib.import_module(f"{operations}.cli")
    for found in pkgutil.walk_packages(commands.__path__, f"{operations}.cli."):
        importlib.import_module(found.name)
    for location in importlib.import_module(f"{operations}.cli.command_table").COMMANDS.values():
        if not is_last_release:
            pkgutil.resolve_name(location)  # The commands of the add-ons lie elsewhere.
    for name in (f"{operations}.process.serving.run", "rocksdict", "uvloop", "obstore", "obstore.store"):
        importlib.import_module(name)
    for name in ("x509", "hazmat.primitives.ciphers.aead", "hazmat.primitives.kdf.hkdf"):
        importlib.import_module(f"cryptography.{name}")  # Every server imports these when it first needs them.
    assert len(os.listdir("/proc/self/task")) == 1, "only one thread survives a fork"


def _listener(argument: str) -> socket.socket:
    if argument != MACHINE:
        return socket.socket(fileno=int(argument))
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(MACHINE_ADDRESS)
    listener.listen(64)
    Path(os.environ["HOME"], ".nursery").touch()
    return listener


def _serve(listener: socket.socket, life: int, owner: str) -> None:
    """Returns in each child, which then runs the requested program. The nursery exits with its test worker."""
    lines: dict[int, socket.socket] = {}
    woken, wakes = os.pipe()
    os.set_blocking(wakes, False)
    signal.set_wakeup_fd(wakes, warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    look = select.poll()
    for file in (listener.fileno(), life, woken):
        look.register(file, select.POLLIN)
    while True:
        ready = [file for file, _ in look.poll()]
        if life in ready:
            for pid in lines:
                os.kill(pid, signal.SIGKILL)
            _kill_descendants(owner)
            sys.exit()
        for pid, line in lines.items():
            if line.fileno() in ready:  # Its caller has ended.
                look.unregister(line)
                os.kill(pid, signal.SIGKILL)
        if woken in ready:
            os.read(woken, 4096)
            _reap(lines, look)
        if listener.fileno() in ready:
            line = listener.accept()[0]
            size, files, _, _ = socket.recv_fds(line, 4, MAX_FILES)
            try:
                request = marshal.loads(line.recv(int.from_bytes(size), socket.MSG_WAITALL))
            except EOFError:  # A test has killed the caller, such as a node that was starting a replica.
                for file in (line.detach(), *files):
                    os.close(file)
                continue
            pid = os.fork()
            if not pid:
                signal.set_wakeup_fd(-1)
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                _set_up_child(request, files[:3])
                line.send(os.getpid().to_bytes(4))
                for each in (line, listener, *lines.values()):
                    each.close()
                for file in (life, woken, wakes):
                    os.close(file)
                _renumber(files[3:], request["descriptors"])
                return
            lines[pid] = line
            if request["ends_with_caller"]:
                look.register(line, select.POLLIN)
            for file in files:
                os.close(file)


def _kill_descendants(owner: str) -> None:
    """Kill the processes that have inherited the variable of this test worker, detached ones included."""
    variable, seen = f"{OWNER}={owner}".encode(), {str(os.getpid())}
    # A process may start another one before it is killed.
    while owner and (pids := set(filter(str.isdecimal, os.listdir("/proc"))) - seen):
        seen |= pids
        for pid in pids:
            with suppress(OSError):
                if variable in environment_of(pid):
                    os.kill(int(pid), signal.SIGKILL)


def environment_of(pid: str) -> list[bytes]:
    """Return the variables of a process. Raises OSError if it has ended.

    `Popen` returns while its child is still inside `execve`, and the child's environment reads as empty until
    the kernel has loaded the program.
    """
    environ = Path(f"/proc/{pid}/environ")
    variables = environ.read_bytes()
    if not variables:
        give_up_at = time.monotonic() + MAX_EXEC_SECONDS
        while _is_in_exec(pid) and time.monotonic() < give_up_at:
            os.sched_yield()
        variables = environ.read_bytes()
    return variables.split(b"\0")


def _is_in_exec(pid: str) -> bool:
    """Whether the process has memory, unlike a zombie or a kernel thread, but no program in it yet."""
    fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    memory_bytes, code_address = int(fields[20]), int(fields[23])
    return memory_bytes > 0 and code_address == 0


def _reap(lines: dict[int, socket.socket], look: select.poll) -> None:
    while lines:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if not pid:
            return
        with suppress(KeyError):
            look.unregister(lines[pid])
        with lines.pop(pid) as line, suppress(OSError):  # No process waits for a detached child.
            line.send(os.waitstatus_to_exitcode(status).to_bytes(4, signed=True))


def _set_up_child(request: dict[str, Any], files: list[int]) -> None:
    if request["is_leader"]:
        os.setsid()
    for own, file in enumerate(files):
        os.dup2(file, own)
        os.close(file)
    for limit, values in request["limits"]:
        resource.setrlimit(limit, values)
    if request["network"]:
        with open(f"/run/netns/{request['network']}", "rb") as network:
            assert not ctypes.CDLL(None).setns(network.fileno(), CLONE_NEWNET), (
                "entering a network namespace needs root"
            )
    os.umask(request["umask"])
    os.chdir(request["directory"])
    os.environ.clear()
    os.environ.update(request["environment"])
    arguments = request["arguments"]
    sys.argv = [sys.modules[f"{MODULE}.__main__"].__file__ or "", *arguments[arguments.index("-m") + 2 :]]
    sys.orig_argv = arguments
    _set_process_title(arguments)
    sys.stdout.reconfigure(line_buffering=os.isatty(1))  # type: ignore[union-attr]


def _renumber(files: list[int], numbers: list[int]) -> None:
    """Give descriptors the numbers that they have in the caller. One may occupy the number of another."""
    copies = [fcntl.fcntl(file, fcntl.F_DUPFD, max(numbers) + 1) for file in files]
    for file in files:
        os.close(file)
    for copy, number in zip(copies, numbers, strict=True):
        os.dup2(copy, number)
        os.close(copy)


def _set_process_title(arguments: list[str]) -> None:
    """Write the arguments where the kernel keeps those of this process, for `ps` and for `Process.running`."""
    fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
    start, end = int(fields[45]), int(fields[46])
    text = b"".join(os.fsencode(argument) + b"\0" for argument in arguments)
    ctypes.memmove(start, text.ljust(end - start, b"\0"), end - start)


def _exit_without_teardown(statuses: list[int]) -> None:
    """As the last `atexit` handler, skip the interpreter's teardown of all modules, as `multiprocessing` does.

    The teardown writes to every inherited page, which costs more CPU than most commands. After an uncaught
    exception or a failed flush, the interpreter exits as usual, so that it reports them.
    """
    with suppress(OSError, ValueError):
        if statuses:
            gc.collect()
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(statuses[0])


if __name__ == "__main__":
    exit_statuses: list[int] = []
    atexit.register(_exit_without_teardown, exit_statuses)  # The first handler runs last.
    with _listener(sys.argv[1]) as entrance:
        _import_everything()
        subprocess.Popen = FromNursery  # type: ignore[misc]
        _addresses[OWN_PATH] = entrance.getsockname()
        gc.freeze()  # A garbage collection would write to every object, and so copy all pages.
        _serve(entrance, int(sys.argv[2]), sys.argv[3])
    try:
        sys.modules[f"{MODULE}.__main__"].main()
    except SystemExit as ending:
        if isinstance(ending.code, int):
            exit_statuses.append(ending.code)
        raise
