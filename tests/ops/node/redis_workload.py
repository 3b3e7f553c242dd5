"""A checked workload: `python redis_workload.py URL PROGRESS_FILE` runs until its input is closed.

It counts through a Redis proxy, with a new connection each time. An error or a wrong count ends it.
"""

import select
import sys
from itertools import count

from redis import Redis
from redis.backoff import NoBackoff
from redis.retry import Retry


def main(url, progress):
    for number in count(1):
        if select.select([sys.stdin], [], [], 0.3)[0]:
            break
        with Redis.from_url(url, retry=Retry(NoBackoff(), 0)) as client:
            assert client.incr("count") == number
        with open(progress, "ab") as file:
            file.write(b".")


if __name__ == "__main__":
    main(*sys.argv[1:])
