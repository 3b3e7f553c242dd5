"""A checked workload: `python workload.py PROGRESS_FILE [SUFFIX]` runs until its input is closed.

One clerk appends to keys in all shards, and reads each back. An error, or a lost or repeated write, ends it.
Workloads that run at the same time need different suffixes for their keys.
"""

import os
import select
import sys
from itertools import count
from pathlib import Path

from shardkv import ShardClerk, Tls

KEYS = [bytes([first]) + b"/workload" for first in range(1, 256, 16)]


def main(progress, suffix=""):
    files = [os.environ.get(f"SHARDKV_TLS_{name}") for name in ("CERT", "KEY", "CA")]
    tls = Tls(*files) if any(files) else None
    keys = [key + suffix.encode() for key in KEYS]
    expected = dict.fromkeys(keys, b"")
    with ShardClerk(os.environ["SHARDKV_CONTROLLERS"].split(","), timeout=60.0, tls=tls) as clerk:
        for number in count():
            if select.select([sys.stdin], [], [], 0.05)[0]:
                break
            key, part = keys[number % len(keys)], b"%d;" % number
            clerk.append(key, part)
            expected[key] += part
            assert clerk.get(key) == expected[key]
            with progress.open("ab") as file:
                file.write(b".")
        assert {key: clerk.get(key) or b"" for key in keys} == expected


if __name__ == "__main__":
    main(Path(sys.argv[1]), *sys.argv[2:])
