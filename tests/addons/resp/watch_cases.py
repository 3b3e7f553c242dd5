"""What happens between WATCH and EXEC, and whether Redis commits then.

A script's steps are separated by `;`. Commands that are joined by `&` are pipelined. A step that begins with
`other` belongs to a second connection. Before each script, `a` is absent, and so are all other keys.
"""

# Each of these tells the connection that `a` exists.
READS = [
    *("GET a", "STRLEN a", "GETRANGE a 0 0", "GETEX a", "TYPE a", "TTL a", "EXISTS a"),
    *("MGET a b", "MGET a z", "EXISTS a b", "EXISTS a z", "KEYS *", "SCAN 0"),
    *("GET z & GET a & GET b", "TTL b & TTL a", "SELECT 1; SELECT 0; GET a"),
    *("SETNX a 1", "SET a 1 NX", "SET b 1 & SETNX a 1", "MSETNX a 1 z 1", "SET a 1 NX GET", "INCR a"),
    *("COPY a z", "SET b 1; RENAMENX b a", "PERSIST a", "EXPIRE a 100 XX", "GETDEL a", "DEL a", "DEL a z"),
]
# Each of these creates `a`.
WRITES = ["SET a 1", "INCR a", "APPEND a 1", "MSET a 1 z 1", "SET b 1 & SET a 1", "SET b 1; RENAME b a"]
# None of these changes `a` if it is absent.
WITHOUT_EFFECT = (
    "GET a; MGET a z; EXISTS a z; TTL a; GET z & GET a; DEL a; DEL a z; EXPIRE a 100; SET a 1 XX; GETDEL a; "
    "RENAME a z; SET b 1; MSETNX a 1 b 1; GETSET b 2; KEYS *; SCAN 0; DBSIZE; FLUSHDB"
)
# None of these changes `a` if it exists.
WITHOUT_EFFECT_IF_PRESENT = (
    "GET a; MGET a z; EXISTS a z; TTL a; GET z & GET a; SETNX a 2; MSETNX a 2 z 2; COPY a z; INCR a; KEYS *"
)

ABORTING = [
    *(f"WATCH a; other SET a text; {read}; other DEL a" for read in READS),
    *(f"WATCH a; {write}; other DEL a" for write in WRITES),
    "SELECT 1; WATCH a; other SELECT 1; other SET a 1; KEYS *; other DEL a; SELECT 0",
    "SELECT 1; WATCH a; SELECT 0; other SELECT 1; other SET a 1; SET b 1; COPY b a DB 1; other DEL a",
    "SET a 5; WATCH a; other INCR a; GET a; other DECR a",
    "SET a 5; WATCH a; other DEL a; EXISTS a; other SET a 5",
    "SET a 5; WATCH a; other EXPIRE a 100; TTL a; other PERSIST a",
    "SET a 5; WATCH a; EXPIRE a 100; other PERSIST a",
    "SET a 5; WATCH a; other EXPIRE a 100; PERSIST a",
]
# Only versions, and the stamps of deadlines, reveal these changes.
ABORTING_WITH_VERSIONS = [
    "SET a 5; WATCH a; other INCR a; other DECR a",
    "SET a 5; WATCH a; other SET a 5",
    "SET a 5; WATCH a; SET a 5",
    "SET a 5; WATCH a; other SET a 5; WATCH a",
    "MSET a 5 z 5; WATCH a z; other SET z 5",
    "SET a 5; WATCH a; other EXPIRE a 100",  # This keeps the version, so EXEC must expect the deadline too.
]
# Only the group's touches, and the new version at the removal of a TTL, reveal these changes.
ABORTING_WITH_TOUCHES = [
    *(
        f"WATCH a; other SET a 1; other {end}"
        for end in ("DEL a", "DEL a z", "GETDEL a", "RENAME a z", "FLUSHDB")
    ),
    "WATCH a; other MULTI & SET a 1 & DEL a & EXEC",
    "WATCH a; other MULTI & SET a 1 & GET b & DEL a & SET c 1 EX 100 & EXEC",
    "WATCH a; other MULTI & INCR a & INCR z & DEL a & EXEC",
    "SET a 5; WATCH a; other EXPIRE a 100; other PERSIST a",
    "SET a 5; WATCH a; other GETEX a EX 100; other GETEX a PERSIST",
    "SET a 5; WATCH a; other MULTI & EXPIRE a 100 & PERSIST a & EXEC",
    "SET a 5; WATCH a; other MULTI & EXPIRE a 100 & INCR z & PERSIST a & EXEC",
]
COMMITTING = [
    "SET b 1; WATCH a; other DEL b; other SET b 1 EX 100; other EXPIRE b 200; other PERSIST b",
    "SET a 5; WATCH a; other PERSIST a",
    "SET a 5; WATCH a; other GETEX a PERSIST",
    f"WATCH a; {WITHOUT_EFFECT}",
    f"SET a text; WATCH a; {WITHOUT_EFFECT_IF_PRESENT}",
    f"SET a text EX 1000; WATCH a; {WITHOUT_EFFECT_IF_PRESENT}",
    "MSET a 5 z 5; WATCH a z; other SET b 1; other SETNX a 6; EXISTS a z",
    "WATCH a; other SET a 1; GET a; other DEL a; UNWATCH",
    "WATCH a; other SELECT 1; other SET a 1; SELECT 1; GET a; KEYS *; SELECT 0",
    "WATCH 0; SCAN 0",  # The cursor is no key.
]
# The proxy commits these in different ways: in one group or two, without or after reads, and deduplicated.
TRANSACTIONS = ["SET c 1", "INCR c & INCR y", "SET c 1 & SET y 1", "GET c", "ECHO once:{} & SET c 1"]


def steps_of(script, transaction):
    """Yields whether the other connection acts, and its pipeline. The last step ends with the EXEC."""
    clear = "UNWATCH & SELECT 1 & FLUSHDB & SELECT 0 & FLUSHDB"
    for step in f"{clear}; other SELECT 0; {script}; MULTI & {transaction} & EXEC".split("; "):
        commands = step.removeprefix("other ").split(" & ")
        yield step.startswith("other "), [command.split() for command in commands]


def play(client, other, script, transaction):
    """Run a script on two blocking clients. Returns the replies from MULTI to EXEC."""
    for is_other, commands in steps_of(script, transaction):
        replies = (other if is_other else client).pipeline(commands)
    return replies
