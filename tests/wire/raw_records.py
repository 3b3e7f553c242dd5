"""Builds and corrupts the raw bytes of a stream."""

from random import Random

from shardkv.wire.rpc.handshake import NONCE_BYTES, Hello
from shardkv.wire.rpc.stream import CALL, PROTOCOL_VERSION, RECORD, pack_hello

HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"


def damage(sound: bytes, rng: Random) -> bytes:
    """Change, remove, repeat or insert a few bytes."""
    data = bytearray(sound)
    for _ in range(rng.randrange(1, 4)):
        at = rng.randrange(len(data) + 1)
        match rng.randrange(5):
            case 0 if at < len(data):
                data[at] = rng.randrange(256)
            case 1:
                del data[at : at + rng.randrange(1, 9)]
            case 2:
                data[at:at] = rng.randbytes(rng.randrange(1, 9))
            case 3:
                data[at:at] = data[at : at + rng.randrange(1, 40)]
            case _:
                del data[at:]
    return bytes(data)


def call(number: int) -> bytes:
    return RECORD.pack(CALL, number, 3, 4) + b"ask" + number.to_bytes(4)


def anonymous_hello(cluster: str = "", version: int = PROTOCOL_VERSION) -> bytes:
    """Return the complete hello of a client without a login."""
    return pack_hello(version, Hello(bytes(NONCE_BYTES), cluster=cluster).encode())
