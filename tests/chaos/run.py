"""`make chaos`: a Jepsen-style test that injects faults into a real cluster under load, and then checks its
history.

Processes, disks and sockets are real. The proxies of `proxy.py` sit between the processes. The workload and its
checkers are the simulator's (`calls.py`), or those of a bank (`bank.py`).

A run ends by itself, with a verdict and a one-page report. The exit status is 1 if anything was lost,
duplicated or stale, or if the cluster does not recover when the faults stop. The report then shows what did not
converge, and the processes' logs are kept.
"""

import argparse
import asyncio
import faulthandler
import logging
import sys
import time
from random import Random

from bench.isolation import enter_empty_directory, ignore_callers_variables
from shardkv.client import AsyncShardClerk
from tests.chaos.bank import Bank
from tests.chaos.calls import CHECK_SECONDS, Calls
from tests.chaos.faults import Faults
from tests.chaos.http_callers import KEY_POLICIES
from tests.chaos.load import Load
from tests.chaos.site import Site, ended

START_SECONDS = 120.0
SETTLE_SECONDS = 120.0  # The timeout of each step of the recovery.
TIMEOUTS = (5.0, 60.0, 60.0)  # The timeouts of the clerks.
HTTP_PROXIES = 3  # Two of them may be down at once.
PROGRESS_SECONDS = 5.0  # The interval between two progress lines.
# The next fault waits for this many replies, because on a busy machine faults without traffic prove nothing.
REPLIES_BETWEEN_FAULTS = 100
MAX_FAULT_DELAY_SECONDS = 10.0  # It waits at most this long.


async def run(seconds: float, rng: Random, load: Load, groups: int, http_proxies: int) -> bool:
    """Run the chaos test. Returns whether all guarantees held and the cluster recovered."""
    site = Site(groups, http_proxies, rng)
    faults = Faults(site, rng)
    clerks = [AsyncShardClerk(site.controllers, timeout=timeout) for timeout in TIMEOUTS]
    wrong = ["the run broke off"]
    try:
        opening = asyncio.ensure_future(site.open(joined=groups - 1))
        wrong = await ended("the start", START_SECONDS, opening) or await site.settle(START_SECONDS)
        if not wrong:
            replicas = [each.address for each in site.cluster.processes if each.gid]
            await load.begin(clerks, replicas, [each.address for each in site.http_proxies])
            await _inject_faults(seconds, rng, load, faults)
            wrong = await _recover(site, faults, load, clerks[1])
    except asyncio.CancelledError:  # Ctrl-C
        wrong = []
        raise
    finally:
        for clerk in clerks:
            await ended("closing a clerk", 10.0, asyncio.ensure_future(clerk.close()))
        await site.close(keep=bool(wrong))
    print(f"chaos: {seconds:.0f} s")
    for name, number in faults.counts.most_common():
        print(f"{number:>8}  {name}")
    is_right = load.verify()
    for line in wrong:
        print(f"NOT SETTLED: {line}")
    if wrong:
        print(f"logs and data of all processes are in {site.directory}")
    return is_right and not wrong


async def _inject_faults(seconds: float, rng: Random, load: Load, faults: Faults) -> None:
    began = time.monotonic()
    reported_at = -PROGRESS_SECONDS
    while (passed := time.monotonic() - began) < seconds:
        faults.draw()
        if passed - reported_at >= PROGRESS_SECONDS:
            reported_at = passed
            bar = "#" * int(30 * passed / seconds)
            line = (
                f"[{bar:<30}] {passed:.0f}/{seconds:.0f} s, {load.progress()}, {sum(faults.counts.values())} "
                "faults"
            )
            print(line, end="\r" if sys.stdout.isatty() else "\n", flush=True)
        await asyncio.sleep(rng.uniform(0, 2.0))
        answered, until = load.answered(), time.monotonic() + MAX_FAULT_DELAY_SECONDS
        while load.answered() < answered + REPLIES_BETWEEN_FAULTS and time.monotonic() < until:
            await asyncio.sleep(0.1)


async def _recover(site: Site, faults: Faults, load: Load, clerk: AsyncShardClerk) -> list[str]:
    """End the faults. Returns those that did not end, and the differences that remain."""
    print("\nthe faults stop", flush=True)
    wrong = await faults.end(SETTLE_SECONDS)
    wrong += site.dead()
    healed = time.monotonic()
    wrong += await site.settle(SETTLE_SECONDS)
    wrong += await ended("the callers", SETTLE_SECONDS, asyncio.ensure_future(load.end()))
    wrong += await ended("a last look", SETTLE_SECONDS, asyncio.ensure_future(load.read_all(clerk)))
    if not wrong:
        print(f"{time.monotonic() - healed:8.2f}  s: until all shards served and all calls had ended")
        compared = asyncio.ensure_future(site.compare(SETTLE_SECONDS))
        wrong += await ended("a comparison of the replicas", SETTLE_SECONDS, compared) or compared.result()
    return wrong + site.unexpected_errors()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=60.0)
    parser.add_argument("--seed", type=int, default=int(time.time()))
    parser.add_argument("--bank", action="store_true", help="transfers between accounts, whose sum has to stay")
    parser.add_argument(
        "--idempotency-key",
        choices=KEY_POLICIES,
        default="keep",
        help="what HTTP callers do with this header in a repeated write: unless they keep it, the run fails",
    )
    options = parser.parse_args()
    ignore_callers_variables()
    enter_empty_directory()
    # Otherwise clerks would log each stream that a partition breaks.
    logging.getLogger("shardkv").setLevel(logging.ERROR)
    print(f"seed {options.seed}", flush=True)
    rng = Random(options.seed)
    load = Bank(rng) if options.bank else Calls(rng, options.idempotency_key)
    groups, http_proxies = (4, 0) if options.bank else (3, HTTP_PROXIES)
    # Every step has a timeout. If one fails to fire, this prints where the run hangs, and ends it.
    bound = options.seconds + 2 * START_SECONDS + 6 * SETTLE_SECONDS + CHECK_SECONDS
    faulthandler.dump_traceback_later(bound, exit=True)
    sys.exit(not asyncio.run(run(options.seconds, rng, load, groups, http_proxies)))


if __name__ == "__main__":
    main()
