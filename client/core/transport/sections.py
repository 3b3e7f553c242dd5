"""Groups the operations of a frame into sections: a frame has one section per shard and session."""

from collections.abc import Collection, Sized
from operator import attrgetter

from shardkv.client.core.operations import Operation, Session
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import MalformedFrame, SectionReply, SectionStatus

# A shard id and a session. Reads, and writes without a sequence number, have no session.
SectionKey = tuple[int, Session | None]
Sections = dict[SectionKey, list[Operation]]

kind_of, _seq_of, _key_of, value_of = map(attrgetter, ("kind", "seq", "key", "value"))


def group_into_sections(operations: tuple[Operation, ...]) -> Sections:
    """Group operations by shard and session, and keep their order within each section."""
    sections: Sections = {}
    for operation in operations:  # Hot path: runs per operation.
        key = operation.shard, operation.session
        members = sections.get(key)
        if members is None:
            sections[key] = [operation]
        else:
            members.append(operation)
    return sections


def encode_section(key: SectionKey, members: list[Operation], reader_id: bytes) -> bytes:
    """Encode one section. `reader_id` is the session id of a section without a session."""
    # Hot path: runs per operation.
    shard, session = key
    id, acked_below = (session.id, session.acked_below) if session else (reader_id, 0)
    return frames.pack_section(
        shard,
        id,
        acked_below,
        bytes(map(kind_of, members)),
        list(map(_seq_of, members)) if session else (),
        list(map(_key_of, members)),
        list(map(value_of, members)),
    )


def check_reply_shape(sections: Collection[Sized], replies: list[SectionReply]) -> None:
    """Raise MalformedFrame if the replies do not match the sections."""
    fits = len(sections) == len(replies)
    for members, reply in zip(sections, replies, strict=False):  # Hot path: runs per section.
        if len(members) != len(reply.statuses) and reply.status is SectionStatus.OK:
            fits = False
    if not fits:
        raise MalformedFrame("the reply does not match the request")
