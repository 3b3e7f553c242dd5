"""Adds a group, moves a shard and drains the group again, while threads write. Then checks every write.

Start a spare group of one replica beside the local cluster, and give its number and addresses:

    shardkv serve group --gid 3 --id 1 --peers 127.0.0.1:7420 --controllers 127.0.0.1:7400 --data data/spare &
    python examples/reshard.py 3 127.0.0.1:7420

The writers need no code for the changes, because a clerk follows the map by itself. They append, so a
lost, repeated or reordered write would show in the value. With access control, the user must be an admin.
"""

import sys
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from itertools import count

from shardkv import MapChange, ShardAdmin, ShardClerk

WRITERS = 4
KEYS_PER_WRITER = 50
PREFIX = f"reshard/{uuid.uuid4().hex}/"


def write(clerk: ShardClerk, writer: int, stop: threading.Event) -> dict[str, bytes]:
    """Append numbers to the writer's keys until `stop` is set, and return the values that they must have."""
    expected: dict[str, bytes] = {}
    for number in count():
        key, piece = f"{PREFIX}{writer}/{number % KEYS_PER_WRITER}", b"%d," % number
        clerk.append(key, piece)
        expected[key] = expected.get(key, b"") + piece
        if stop.is_set():
            break
    return expected


def show(step: str, change: MapChange) -> None:
    moves = [f"shard {move.shard} from group {move.source} to {move.target}" for move in change.moves]
    print(f"{step}: {', '.join(moves) or 'no shard had to move'}")


def reshard(admin: ShardAdmin, gid: int, addresses: str) -> None:
    """With `wait`, each call returns once the data has moved, and is safe to repeat."""
    show("join", admin.join(gid, addresses, wait=True))
    # The join may have given the writers' shard to the new group already. In that case, it moves away again.
    shard_map = admin.query()
    shard = shard_map.shard_for(PREFIX)
    target = gid if shard.gid != gid else min(shard_map.groups.keys() - {gid})
    show("move", admin.move(shard.id, target, wait=True))
    admin.unpin(shard.id)  # A move pins its shard, which keeps the balancer away from it.
    show("leave", admin.leave(gid, wait=True))


def main(gid: int, addresses: str) -> None:
    stop = threading.Event()
    with ShardAdmin.from_env() as admin, ShardClerk.from_env() as clerk, ThreadPoolExecutor(WRITERS) as pool:
        if gid in admin.query().groups:
            sys.exit(f"group {gid} is in the cluster already: give the number of a spare group")
        writers = [pool.submit(write, clerk, writer, stop) for writer in range(WRITERS)]
        try:
            reshard(admin, gid, addresses)
        finally:
            stop.set()
        expected = {key: value for writer in writers for key, value in writer.result().items()}
        stored = {key.decode(): value for key, value in clerk.scan(prefix=PREFIX)}
        if stored != expected:
            sys.exit(f"the keys below {PREFIX} differ from what was written")
        print(f"all {sum(value.count(b',') for value in stored.values())} writes were applied once, in order")
        clerk.delete_prefix(PREFIX)
        print("groups that can be stopped:", *admin.status().can_stop)


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2])
