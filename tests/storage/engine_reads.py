"""Every kind of read that a storage engine offers."""

from collections.abc import Callable

from shardkv.storage.rocks import RocksEngine
from tests.storage.rocks_files import KEYS

READS: dict[str, Callable[[RocksEngine], object]] = {
    "scan": lambda engine: list(engine.scan(b"d", b"e")),
    "scan of a part": lambda engine: list(engine.scan(b"d000900", b"d003000")),
    "key_batches": lambda engine: list(engine.key_batches(b"d", b"e", lambda: 64)),
    "get": lambda engine: [engine.get(b"d%06d" % n) for n in range(KEYS)],
    "multi_get": lambda engine: engine.multi_get([b"d%06d" % n for n in range(KEYS)]),
    "view": lambda engine: list(engine.view().scan(b"")),
}
