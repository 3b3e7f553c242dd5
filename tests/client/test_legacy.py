"""The client's fallbacks for older servers, without a server."""

from shardkv.client.legacy import OPTIONS, TtlRounding
from shardkv.wire.kv import frames
from shardkv.wire.kv.ttl import COARSE_MIN_MS, pack_ttl, unpack_ttl


def test_short_ttls_are_rounded_up_only_for_a_while_after_a_rejection():
    section = frames.pack_section(1, b"s" * 16, 1, bytes([frames.EXPIRE]), [1], [b"k"], [pack_ttl(20)])
    frame = frames.pack_frame(frames.WRITE, 0, 1, [section], version=frames.SHORT_TTL_VERSION)
    rounding = TtlRounding()

    def sent_ttl_ms(now):
        (sent,) = frames.unpack_sections(rounding.apply(frame, now))
        return unpack_ttl(sent.values[0])

    assert sent_ttl_ms(100) == 20
    rounding.on_rejected(100)
    assert sent_ttl_ms(100) == COARSE_MIN_MS
    assert sent_ttl_ms(100 + OPTIONS.round_up_ttls_seconds) == 20
