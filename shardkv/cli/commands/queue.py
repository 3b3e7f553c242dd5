"""The command `queue`, which shows the state of a work queue, and puts its buried jobs back."""

from __future__ import annotations

from dataclasses import asdict

import click

from shardkv.admin.errors import Failed
from shardkv.cli.clerk import open_clerk
from shardkv.cli.common import handle_errors, output_option_with, timeout_option
from shardkv.cli.keys import escaped_option, format_key, key_bytes
from shardkv.cli.options import controllers_option
from shardkv.cli.output import format_bytes, json_bytes, print_fields, print_json, print_result
from shardkv.client import Queue
from shardkv.wire.util.text import plural

ALL_JOBS = "all"


@click.command()
@click.argument("name")
@click.option("--buried", is_flag=True, help="List the id and the payload of each buried job.")
@click.option(
    "--put-back",
    "ids",
    metavar="ID",
    multiple=True,
    help=f"Give this buried job all its attempts again. Repeat the option for several, or give `{ALL_JOBS}`.",
)
@escaped_option
@controllers_option
@timeout_option
@output_option_with(
    "waiting, delayed, running, buried, oldest_age; with --buried, one line per job with id, payload; with "
    "--put-back, put_back"
)
@handle_errors
def queue(
    name: str, buried: bool, ids: tuple[str, ...], controllers: str | None, timeout: float, output: str
) -> None:
    """Show the state of a work queue.

    It prints how many jobs wait, are delayed, run and are buried, and for how long the oldest waiting job has
    been due. NAME includes the prefix of the queue's namespace. A queue that was never used has no jobs.

    \b
    Examples:
      shardkv queue mail
      shardkv queue mail --buried
      shardkv queue mail --put-back all
    """
    if buried and ids:
        raise click.UsageError("give either --buried or --put-back")
    queue_name = key_bytes(name)
    with open_clerk(controllers, timeout) as clerk:
        work_queue = clerk.queue(queue_name)
        if buried:
            _list_buried(work_queue, output)
        elif ids:
            moved = _put_back_all(work_queue) if ALL_JOBS in ids else _put_back(work_queue, name, set(ids))
            print_result(output, {"put_back": moved}, f"{plural(moved, 'job')} put back")
        else:
            _show_stats(work_queue, output)


def _show_stats(work_queue: Queue[bytes], output: str) -> None:
    stats = work_queue.stats()
    line = f"{stats.waiting} waiting, {stats.delayed} delayed, {stats.running} running, {stats.buried} buried"
    if stats.oldest_age is not None:
        line += f"; the oldest has waited for {stats.oldest_age:,.1f} s"
    print_result(output, asdict(stats), line)


def _list_buried(work_queue: Queue[bytes], output: str) -> None:
    for job in work_queue.buried():
        if output == "json":
            print_json({"id": job.id, "payload": json_bytes(job.payload)})
        else:
            print_fields(job.id, format_bytes(job.payload))


def _put_back(work_queue: Queue[bytes], name: str, ids: set[str]) -> int:
    """Put back these jobs. Raises Failed, and changes nothing, if one of them is not buried."""
    jobs = [job for job in work_queue.buried() if job.id in ids]
    unknown = ids - {job.id for job in jobs}
    if unknown:
        raise Failed(
            f"the queue {format_key(key_bytes(name))} has no buried job {min(unknown)!r}, so nothing was put "
            "back: --buried lists the ids"
        )
    return work_queue.put_back(*jobs)


def _put_back_all(work_queue: Queue[bytes]) -> int:
    # A job that fails again is buried at the end of the list, where this loop would meet it once more.
    seen: set[str] = set()
    moved = 0
    for job in work_queue.buried():
        if job.id not in seen:
            seen.add(job.id)
            moved += work_queue.put_back(job)
    return moved
