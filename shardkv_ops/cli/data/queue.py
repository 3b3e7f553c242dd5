"""The command `queue`, which shows the state of a work queue, and puts back or discards buried jobs."""

from collections.abc import Iterable, Iterator
from dataclasses import asdict

import click

from shardkv.client._sync.queues import Queue, Queues
from shardkv.client.queues.jobs import BuriedJob
from shardkv.wire.util.key_text import json_bytes
from shardkv.wire.util.text import plural
from shardkv_ops.admin.errors import Failed
from shardkv_ops.cli.shared.clerk import open_clerk
from shardkv_ops.cli.shared.common import if_exists_option
from shardkv_ops.cli.shared.key_arguments import escaped_option, format_key, key_bytes
from shardkv_ops.cli.shared.options import cluster_options
from shardkv_ops.cli.shared.output import format_bytes, print_fields, print_json_update, print_result

ALL_JOBS = "all"


@click.command()
@click.argument("name")
@click.option("--buried", is_flag=True, help="List the id and the payload of each buried job.")
@click.option(
    "--put-back",
    "put_back_ids",
    metavar="ID",
    multiple=True,
    help=f"Give this buried job all its attempts again. Repeat the option for several, or give `{ALL_JOBS}`.",
)
@click.option(
    "--discard",
    "discard_ids",
    metavar="ID",
    multiple=True,
    help=f"Delete this buried job. Repeat the option for several, or give `{ALL_JOBS}`.",
)
@click.option("--yes", is_flag=True, help="Confirm --discard. Without it, the command only counts the jobs.")
@if_exists_option("buried job")
@escaped_option
@cluster_options(
    "waiting, delayed, running, buried, oldest_age; with --buried, one line per job with id, payload; with "
    "--put-back, put_back; with --discard, discarded, dry_run"
)
def queue(
    name: str,
    buried: bool,
    put_back_ids: tuple[str, ...],
    discard_ids: tuple[str, ...],
    yes: bool,
    if_exists: bool,
    timeout: float,
    output: str,
) -> None:
    """Show the state of a work queue.

    It prints how many jobs wait, are delayed, run and are buried, and for how long the oldest waiting job has
    been due. NAME includes the prefix of the queue's namespace. A queue that was never used has no jobs.

    \b
    Examples:
      shardkv queue mail
      shardkv queue mail --buried
      shardkv queue mail --put-back all
      shardkv queue mail --discard all --yes
    """
    if buried and put_back_ids:
        raise click.UsageError("give either --buried or --put-back")
    if discard_ids and (buried or put_back_ids):
        raise click.UsageError("--discard cannot be combined with --buried or --put-back")
    if yes and not discard_ids:
        raise click.UsageError("--yes is only for --discard")
    if if_exists and not (put_back_ids or discard_ids):
        raise click.UsageError("--if-exists is only for --put-back and --discard")
    queue_name = key_bytes(name)
    with open_clerk(timeout, Queues) as clerk:
        work_queue = clerk.queue(queue_name)
        if buried:
            _list_buried(work_queue, output)
        elif put_back_ids:
            jobs = _select(work_queue, name, set(put_back_ids), if_exists, action="put back")
            moved = sum(work_queue.put_back(job) for job in jobs)
            print_result(output, {"put_back": moved}, f"{plural(moved, 'job')} put back")
        elif discard_ids:
            jobs = _select(work_queue, name, set(discard_ids), if_exists, action="discarded")
            _discard(work_queue, jobs, yes, output)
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
            print_json_update({"id": job.id, "payload": json_bytes(job.payload)})
        else:
            print_fields(job.id, format_bytes(job.payload))


def _discard(work_queue: Queue[bytes], jobs: Iterable[BuriedJob[bytes]], yes: bool, output: str) -> None:
    if yes:
        count = sum(work_queue.discard(job) for job in jobs)
        line = f"{plural(count, 'job')} discarded"
    else:
        count = sum(1 for _ in jobs)
        line = f"{plural(count, 'job')} would be discarded; to do that, repeat the command with --yes"
    print_result(output, {"discarded": count, "dry_run": not yes}, line)


def _select(
    work_queue: Queue[bytes], name: str, ids: set[str], if_exists: bool, action: str
) -> Iterable[BuriedJob[bytes]]:
    """Return the buried jobs that `ids` names. Raises Failed for any other id, unless `if_exists`."""
    if ALL_JOBS in ids:
        return _each_buried_once(work_queue)
    jobs = [job for job in work_queue.buried() if job.id in ids]
    unknown = ids - {job.id for job in jobs}
    if unknown and not if_exists:
        raise Failed(
            f"the queue {format_key(key_bytes(name))} has no buried job {min(unknown)!r}, so nothing was "
            f"{action}: --buried lists the ids"
        )
    return jobs


def _each_buried_once(work_queue: Queue[bytes]) -> Iterator[BuriedJob[bytes]]:
    # A job that is put back and fails again is buried at the end of the list, where this loop meets it again.
    seen: set[str] = set()
    for job in work_queue.buried():
        if job.id not in seen:
            seen.add(job.id)
            yield job
