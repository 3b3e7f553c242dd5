"""A work queue with a pool of worker processes. Each job counts the primes below a number.

    python examples/job_queue.py add 10 1000 100000
    python examples/job_queue.py work --workers 4
    shardkv scan --prefix result/

Pools on any number of machines can share the queue. If a worker dies, its claim expires, and another worker
takes the job. So a job can run twice, and its effects outside shardkv should be idempotent. Its result is
stored exactly once. A job that fails five times is buried, and `shardkv queue primes --buried` lists it.
"""

import argparse
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from math import isqrt

from shardkv import TEXT, ClaimLost, Job, Queue, ShardClerk

IDLE_SECONDS = 1  # An idle worker checks at this interval whether all work is done.


def open_queue(clerk: ShardClerk) -> Queue[str]:
    return clerk.queue("primes", codec=TEXT)


def do_job(clerk: ShardClerk, queue: Queue[str], job: Job[str], work: Callable[[str], str]) -> bool:
    """Run the job and store its result. Return whether this worker has finished it."""
    with suppress(ClaimLost):  # This worker was paused for too long, and another one has the job.
        try:
            result = work(job.payload)
        except ValueError:
            queue.retry(job)
            return False
        queue.finish(job, atomic=clerk.atomic().put(f"result/{job.id}", result))
        return True
    return False


def count_primes(job: str) -> str:
    count = sum(all(n % divisor for divisor in range(2, isqrt(n) + 1)) for n in range(2, int(job)))
    return f"{count} primes below {job}"


def is_empty(queue: Queue[str]) -> bool:
    """Running jobs count too, because their workers may still die."""
    stats = queue.stats()
    return stats.waiting + stats.running == 0


def run_worker() -> int:
    """Work until the queue is empty, and return the number of jobs that this worker has done."""
    done = 0
    with ShardClerk.from_env() as clerk, open_queue(clerk) as queue:
        while True:
            jobs = queue.take(wait=IDLE_SECONDS)
            for job in jobs:
                done += do_job(clerk, queue, job, count_primes)
            if not jobs and is_empty(queue):
                return done


def main() -> None:
    parser = argparse.ArgumentParser(description="A work queue with a pool of worker processes.")
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("add", help="add a job for each number").add_argument("numbers", type=int, nargs="+")
    commands.add_parser("work", help="work until no job is left").add_argument("--workers", type=int, default=4)
    arguments = parser.parse_args()
    if arguments.command == "add":
        with ShardClerk.from_env() as clerk:
            queue = open_queue(clerk)
            for number in arguments.numbers:
                queue.put(str(number))
    else:
        with ProcessPoolExecutor(arguments.workers) as pool:
            workers = [pool.submit(run_worker) for _ in range(arguments.workers)]
            print(f"jobs done: {sum(worker.result() for worker in workers)}")


if __name__ == "__main__":
    main()
