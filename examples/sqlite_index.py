"""An SQLite index of the keys below doc/, which stays in step across restarts of itself and of the cluster.

    shardkv admin retain doc/ --for 24h
    python examples/sqlite_index.py index.db
    shardkv put doc/raft 'In search of an understandable consensus algorithm'    # in a second terminal
    sqlite3 index.db "SELECT key FROM docs WHERE text LIKE '%consensus%'"

Each event is committed together with its token, so a restart neither skips nor repeats a change. With the
retention rule, that token is valid for a day. If the changes are gone, a `Reset` makes the index list the keys
again. docs/guide/watches.md shows how to renew the token while no key changes.
"""

import sqlite3
import sys
from contextlib import closing, suppress

from shardkv import TEXT, Reset, ShardClerk

SCHEMA = """
CREATE TABLE IF NOT EXISTS docs (key TEXT PRIMARY KEY, text TEXT);
CREATE TABLE IF NOT EXISTS position (token TEXT);
INSERT INTO position SELECT NULL WHERE NOT EXISTS (SELECT * FROM position);
"""


def main(path: str) -> None:
    with closing(sqlite3.connect(path)) as db, ShardClerk.from_env() as clerk:
        db.executescript(SCHEMA)
        (token,) = db.execute("SELECT token FROM position").fetchone()
        for event in clerk.namespace("doc/", codec=TEXT).watch(after=token):
            with db:  # This block is one SQLite transaction.
                if isinstance(event, Reset):  # The range's current keys follow. An empty end is unbounded.
                    bounds = {"start": event.start, "end": event.end}
                    db.execute("DELETE FROM docs WHERE key >= :start AND (:end = '' OR key < :end)", bounds)
                elif event.value is None:
                    db.execute("DELETE FROM docs WHERE key = ?", [event.key])
                else:
                    db.execute("REPLACE INTO docs VALUES (?, ?)", [event.key, event.value])
                db.execute("UPDATE position SET token = ?", [event.token])
            print("reset" if isinstance(event, Reset) else f"indexed {event.key}", flush=True)


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        main(sys.argv[1])
