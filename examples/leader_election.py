"""Leader election: any number of copies of this program run, and one of them does the periodic work.

    python examples/leader_election.py ada
    python examples/leader_election.py bob    # in a second terminal
    shardkv holder scheduler/leader           # in a third

If you stop the leader with Ctrl-C, the next candidate takes over at once. If you kill it, the next one takes
over when the lock expires.
"""

import argparse
import time
from contextlib import suppress

from shardkv import DeadlineExceeded, LockLost, ShardClerk, Unavailable


def lead(clerk: ShardClerk, name: str) -> None:
    """Wait to be elected, and then work until the leadership is lost."""
    # A new lock object for each term means that `fence` and `lost` always belong to this one.
    with clerk.lock("scheduler/leader", ttl=5, text=name) as lock:
        print(f"{name} leads with fencing token {lock.fence}", flush=True)
        while not lock.lost.is_set():
            with clerk.transaction() as tx:
                # A leader that was paused may not know yet that it has been replaced, so the servers check.
                tx.require(lock)
                tx.put("scheduler/last-run", f"{name} at {time.ctime()}")
            lock.lost.wait(1)


def main() -> None:
    parser = argparse.ArgumentParser(description="Run for leader until Ctrl-C.")
    parser.add_argument("name", help="the name of this candidate")
    name = parser.parse_args().name
    with suppress(KeyboardInterrupt), ShardClerk.from_env() as clerk:
        while True:
            print(f"{name} is a candidate", flush=True)
            try:
                lead(clerk, name)
            except (LockLost, Unavailable, DeadlineExceeded) as error:
                print(f"{name} does not lead: {error}", flush=True)


if __name__ == "__main__":
    main()
