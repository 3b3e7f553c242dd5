"""How an add-on defines a command, and how that command connects and reports.

    @click.command()
    @click.argument("prefix")
    @cluster_command("keys")
    def tally(invocation: Invocation, prefix: str) -> None:
        with invocation.open_clerk() as clerk:
            keys = clerk.count(prefix=invocation.key(prefix))
        invocation.report({"keys": keys}, plural(keys, "key"))

`command_table.py` must list the command. To fail, it raises `Failed` or lets an error of the clerk pass.
The types of its own parameters, such as `Seconds`, are in `shared/common.py`.

The clerks and the code for administration are imported late, because not every command needs them.
"""

import os
import shlex
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping
from contextlib import contextmanager
from functools import wraps
from typing import TYPE_CHECKING, Any

from shardkv_ops.cli.shared.common import handle_errors, output_option
from shardkv_ops.cli.shared.ignored_options import is_given
from shardkv_ops.cli.shared.key_arguments import key_bytes
from shardkv_ops.cli.shared.options import (
    cluster_options,
    find_controllers,
    find_login,
    find_tls,
    given_connection_options,
    run_async,
    tls_options,
)
from shardkv_ops.cli.shared.output import defer_json, print_json, print_line
from shardkv_ops.cli.shared.timeouts import timeout_of_command

if TYPE_CHECKING:
    from shardkv.client import AsyncShardClerk, Login, Operator, ShardClerk, Tls
    from shardkv_ops.admin.api.internal import Administration

type Command = Callable[..., None]


def cluster_command(fields: str = "", has_timeout: bool = True) -> Callable[[Command], Command]:
    """Give a command --controllers, the TLS and login options, --timeout and -o, and report its errors.

    The command gets an `Invocation` in place of these options. `fields` lists the keys of its JSON output, for
    the help text. Without `has_timeout`, it may define its own --timeout.
    """
    return lambda command: cluster_options(fields, has_timeout)(_with_invocation(command))


def server_command(command: Command) -> Command:
    """Like `cluster_command`, for a server whose clients log in themselves. It adds the TLS options and -o.

    If the command defines --controllers and --timeout, their values are in the `Invocation` too.
    """
    return tls_options(output_option(handle_errors(_with_invocation(command))))


def _with_invocation(command: Command) -> Command:
    @wraps(command)
    def run(output: str, controllers: str | None = None, timeout: float | None = None, **options: Any) -> None:
        command(Invocation(output, controllers), **options)

    return run


class Invocation:
    """One run of a command, with the options that all commands share.

    The members that read the arguments work only in the command's thread, and the others in any thread.
    """

    def __init__(self, output: str, controllers: str | None) -> None:
        self.output = output  # The value of -o, which is "table" or "json".
        self.timeout = timeout_of_command()
        self._controllers = controllers

    # ---- Reading the arguments

    def is_given(self, parameter: str) -> bool:
        """Whether the user has set this parameter for this command, and not only by a variable."""
        return is_given(parameter)

    def key(self, argument: str) -> bytes:
        """Return the key or prefix that an argument names, which depends on --escaped. Raises UsageError."""
        return key_bytes(argument)

    def command_line(self, *words: str | bytes) -> str:
        """Return a `shardkv` command to advise, which reaches the cluster as this one does."""
        return shlex.join(["shardkv", *map(os.fsdecode, words), *given_connection_options()])

    # ---- Connecting. The settings come from the options, the environment or ./data/cluster.json.

    @property
    def controllers(self) -> tuple[str, ...]:
        return find_controllers(self._controllers)

    @property
    def tls(self) -> Tls | None:
        return find_tls()

    @property
    def login(self) -> Login | Operator | None:
        return find_login()

    def open_clerk(self) -> ShardClerk:
        """Create a blocking clerk, in the command's thread. It fails early if a certificate is rejected."""
        from shardkv.client import ShardClerk
        from shardkv_ops.cli.shared.clerk import open_clerk

        return open_clerk(self.timeout, ShardClerk)

    def open_async_clerk(self) -> AsyncShardClerk:
        """Create a clerk for the coroutines that `run` and `administer` run."""
        from shardkv.client import AsyncShardClerk

        return AsyncShardClerk(self.controllers, timeout=self.timeout, tls=self.tls, login=self.login)

    def run[T](self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a coroutine on the background event loop, and return its result. Ctrl-C cancels it."""
        return run_async(work)

    def administer[T](self, work: Callable[[Administration], Awaitable[T]]) -> T:
        """Like `run`, with connections to the controllers and replicas. Call it in the command's thread."""
        from shardkv_ops.admin.api.internal import Administration
        from shardkv_ops.cli.shared.session import with_session

        return with_session(lambda session: work(Administration(session, self.timeout)))

    @contextmanager
    def administering(self, work: Callable[[Administration], Awaitable[None]]) -> Iterator[None]:
        """Like `administer`, but the work runs beside the block, whose end cancels it. Its errors are lost."""
        from shardkv.client._sync.driver import background_loop
        from shardkv.client.core.runtime.waiting import LoopCall
        from shardkv_ops.admin.api.internal import Administration
        from shardkv_ops.cli.shared.session import in_session

        async def run() -> None:
            await in_session(None, lambda session: work(Administration(session, self.timeout)))

        running = LoopCall(background_loop(), run).start()
        try:
            yield
        finally:
            running.cancel()

    def prepare_server(self) -> None:
        """Let a server open many connections and never wait for its log. Rotate a log of `shardkv up`."""
        from shardkv.wire.util.platform import raise_open_file_limit
        from shardkv_ops.observe.exporting.log_output import queue_unhandled_warnings, rotate_in_background
        from shardkv_ops.process.child import log_from_parent

        raise_open_file_limit()
        queue_unhandled_warnings()
        if (file := log_from_parent()) is not None:
            rotate_in_background(file)

    # ---- Reporting. Control characters are escaped.

    def warn(self, text: str) -> None:
        """Print a warning or a note on stderr."""
        print_line(f"shardkv: {text}", err=True)

    def announce(self, line: str) -> None:
        """Print a line for people. It goes to stderr if stdout is reserved for JSON."""
        print_line(line, err=self.output == "json")

    def report(self, document: Mapping[str, object], *lines: str) -> None:
        """Print the command's result: `document` with `-o json`, and otherwise `lines`."""
        if self.output == "json":
            print_json(document)
        else:
            for line in lines:
                print_line(line)

    def report_so_far(self, fields: Mapping[str, object], *lines: str) -> None:
        """Like `report`, for a command that may still fail. Its one document has all fields, and the error."""
        if self.output == "json":
            defer_json(fields)
        else:
            self.report(fields, *lines)
