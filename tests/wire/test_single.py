"""The fast path for one operation agrees with the general frame format."""

from random import Random

from shardkv.wire.calls import Code, ok_reply, reject
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import SectionStatus, Status
from shardkv.wire.kv.small_frames import pack_single, unpack_single_result


def test_a_single_operation_is_packed_like_any_frame() -> None:
    rng = Random(1)
    for _ in range(200):
        config, remaining, issued, seen, shard = (rng.getrandbits(bits) for bits in (32, 32, 64, 64, 64))
        seq, kind, version = rng.choice([0, rng.getrandbits(64)]), rng.randrange(25), rng.randrange(2, 6)
        session, key, value = (
            rng.randbytes(16),
            rng.randbytes(rng.randrange(9)),
            rng.randbytes(rng.randrange(9)),
        )
        section = frames.pack_section(shard, session, seq, bytes([kind]), [seq] if seq else [], [key], [value])
        frame_kind = frames.WRITE if seq else frames.READ
        expected = frames.pack_frame(frame_kind, config, issued, [section], seen, version, remaining)
        assert (
            pack_single(version, config, remaining, issued, seen, shard, session, seq, kind, key, value)
            == expected
        )


def test_only_a_complete_result_is_unpacked() -> None:
    for status in range(256):
        reply = ok_reply(frames.pack_reply(7, [frames.pack_results(bytes([status]), [b"value"])]))
        assert unpack_single_result(reply) == ((7, (status, b"value")) if status <= Status.CAS_FAILED else None)
        assert all(unpack_single_result(reply[:size]) is None for size in range(len(reply)))
        assert unpack_single_result(reply + b"\0") is None
    moved = frames.pack_section_rejection(SectionStatus.WRONG_GROUP, 2, ["host:1"])
    two = frames.pack_results(bytes(2), None)
    for section in (moved, two):
        assert unpack_single_result(ok_reply(frames.pack_reply(7, [section]))) is None
    assert unpack_single_result(reject(Code.BUSY, "\0" * 34)) is None
