"""What `make.py` writes to each killed cluster. The keys with `moved` are in the moving shard."""

# From feature level 6 on, stored values begin with these bytes and a version. A client's value may do so too.
MARKER = bytes.fromhex("f9c1a7d25e0bfe83")
LIKE_A_HEADER = MARKER + bytes(8)

EXPIRING = (b"\1moved/00-expiring", b"\1moved/99-expiring", b"\xf0expiring")
# The large values make the move last. Keys with `00` are copied before the kill, and those with `99` are not.
BEFORE = (
    {b"\1moved/%02d" % number: bytes([number]) * (256 << 10) for number in range(1, 25)}
    | dict.fromkeys(EXPIRING, b"in nine years")
    | dict.fromkeys([b"\1moved/00-changed", b"\1moved/00-deleted", b"\1moved/99-changed"], b"old")
    | {b"\xf0unchanged": b"old"}
    | dict.fromkeys([b"\1moved/00-marked", b"\1moved/99-marked", b"\xf0marked"], LIKE_A_HEADER + b"value")
)
# These writes reach the source during the copy. None is a deletion.
DURING = {
    b"\1moved/00-changed": b"new",
    b"\1moved/00-deleted": None,
    b"\1moved/00-added": LIKE_A_HEADER + b"added",
    b"\1moved/99-changed": b"new",
}
# Both groups have prepared the first transaction, and only the source has prepared the second.
COMMITTED = {b"\1moved/00-committed": LIKE_A_HEADER + b"first half", b"\xf0committed": b"second half"}
ABORTED = {b"\1moved/00-aborted": b"only half", b"\xf0aborted": b"never prepared"}
