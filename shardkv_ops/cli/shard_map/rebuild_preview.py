"""Previews a rebuilt shard map, and writes it only with --yes.

Both `admin rebuild-map` and `admin leave --data-is-lost` work in these two steps.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from shardkv.shardctrler.rejections import RejectionCode
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.security.auth import Credentials
from shardkv.wire.util.key_text import json_bytes, range_arguments
from shardkv_ops.admin.errors import Failed
from shardkv_ops.admin.retrying import retry
from shardkv_ops.admin.session import Session
from shardkv_ops.cli.shared.options import find_login
from shardkv_ops.cli.shared.output import defer_json, print_line, warn
from shardkv_ops.cli.shared.progress import Progress
from shardkv_ops.cli.shared.session import with_session
from shardkv_ops.cli.shared.timeouts import is_timeout_default

# How long a command waits for the groups, unless its user has given a timeout. They may have just been started.
READY_SECONDS = 60.0
PLAN_HAS_CHANGED = {
    "refused": "the plan has changed meanwhile, so it is not written: repeat the command",
    "kind": RejectionCode.OUTDATED,
}


class _NotReady(Exception):
    """The controllers have sent a refusal that may end by itself."""

    def __init__(self, reply: dict[str, Any]) -> None:
        reason, _, _ = reply["refused"].partition(": repeat the command")  # The wait follows that advice.
        super().__init__(reason)


def put_back_command(start: bytes, end: bytes) -> str:
    """The command that recovers a lost range. Only the location of the backups is left to fill in."""
    return f"shardkv backup put-back URL {range_arguments(start, end)} --before-loss"


def preview_or_rebuild(
    yes: bool,
    timeout: float,
    output: str,
    group_addresses: Sequence[str] = (),
    data_is_lost: bool = True,
    lost: Sequence[int] = (),
    login: Callable[[], Credentials] = find_login,
    will_wait: bool = False,
) -> int | None:
    """Print the rebuilt map, and write it if `yes` is set. `lost` has the groups whose disks are lost.

    This waits for groups that are not ready. It repeats a plan that has changed, unless more keys are lost.
    Moves to the `lost` groups are cancelled first, and a shard that is not back in time is reassigned.
    Returns the new configuration's number, or None if nothing was written or the output is JSON.
    """
    seconds = READY_SECONDS if is_timeout_default() else timeout
    reply: dict[str, Any] = {}
    # With `data_is_lost`, a wait for silent groups would end with the first that starts, and give up the rest.
    waits_for_silent_groups = yes and not data_is_lost
    first_losses: KeyRanges | None = None
    cancelled: list[str] = []  # A line for each cancelled move, which later plans no longer mention.

    async def attempt(session: Session, cancels_moves: bool) -> None:
        nonlocal reply, first_losses
        reply = await session.controller.rebuild(group_addresses, data_is_lost, "", timeout, lost)
        if yes and "plan" in reply:
            losses = _lost_keys(reply)
            first_losses = losses if first_losses is None else first_losses
            if data_is_lost and not all(first_losses.covers(*span) for span in losses):
                reply |= PLAN_HAS_CHANGED
                return
            reply = await session.controller.rebuild(
                group_addresses, data_is_lost, reply["plan"], timeout, lost, cancels_moves
            )
            cancelled.extend(line for line in reply.get("cancelled", ()) if line not in cancelled)
            if "plan" in reply:
                reply |= PLAN_HAS_CHANGED
        is_outdated = reply.get("kind") == RejectionCode.OUTDATED
        if is_outdated or (waits_for_silent_groups and reply.get("is_settling")):
            raise _NotReady(reply)

    async def run(session: Session, cancels_moves: bool) -> None:
        # If the wait times out, the last refusal is reported like any other.
        with Progress(output) as progress, suppress(Failed):
            once = partial(attempt, session, cancels_moves)
            await retry(once, lambda error: isinstance(error, _NotReady), seconds, progress.show)

    with_session(partial(run, cancels_moves=bool(lost)), login)
    if "cancelled" in reply:
        warn(f"shardkv: some shards are not back at their sources after {seconds:g} s, so they are reassigned")
        with_session(partial(run, cancels_moves=False), login)
    reply["lines"] = [*cancelled, *reply["lines"]]
    if yes and reply.get("is_intact"):
        report_unchanged(output, reply["refused"])
        return None
    lost_ranges = _lost_keys(reply).spans
    if output == "json":
        defer_json(_reply_json(reply, lost_ranges, has_cancelled_moves=bool(cancelled)))
    else:
        for line in reply["lines"]:
            print_line(line)
    if "refused" in reply:
        raise Failed(reply["refused"], kind=reply.get("kind", ""))
    if output == "json":
        if will_wait and "done" in reply:  # If the command is killed while it waits, it prints no document.
            for start, end in lost_ranges:
                warn(f"shardkv: to bring back lost keys, run `{put_back_command(start, end)}`")
        return None
    if "done" not in reply:
        print_line("nothing is written yet. If this is right, run the command again with --yes")
    elif lost_ranges:
        print_line("to bring back the lost keys, run this with the URL of your backups:")
        for start, end in lost_ranges:
            print_line(f"  {put_back_command(start, end)}")
    return reply.get("done")


def _lost_keys(reply: dict[str, Any]) -> KeyRanges:
    return KeyRanges.of((bytes.fromhex(start), bytes.fromhex(end)) for start, end in reply.get("lost", ()))


def report_unchanged(output: str, reason: str) -> None:
    """Report the success of a command whose work was done already."""
    if output == "json":
        defer_json(_reply_json({"lines": [reason]}, (), has_cancelled_moves=False))
    else:
        print_line(reason)


def _reply_json(
    reply: dict[str, Any], lost_ranges: Sequence[tuple[bytes, bytes]], has_cancelled_moves: bool
) -> dict[str, object]:
    return {
        "ok": "refused" not in reply,
        "changed": "done" in reply or has_cancelled_moves,
        "found": reply["lines"],
        "configuration": reply.get("done"),
        "refused": reply.get("refused", ""),
        "lost": [
            {"start": json_bytes(start), "end": json_bytes(end), "command": put_back_command(start, end)}
            for start, end in lost_ranges
        ],
    }
