"""Builds the packets in which Raft messages travel."""

import google_crc32c

from shardkv.raft.protocol.messages import Envelope, Message
from shardkv.raft.transport import HEAD, MAGIC, PROTOCOL_VERSION, encode_batch


def packed(*messages: Message) -> bytes:
    return encode_batch("c", 1, "h:1", [Envelope(2, 1, 5, message) for message in messages], 22, 11)


def sealed(body: bytes) -> bytes:
    """Return a packet with this content and a correct checksum."""
    return HEAD.pack(MAGIC, PROTOCOL_VERSION, google_crc32c.value(body)) + body
