"""The errors for Redis commands that the proxy does not support, each with an alternative.

Some packages swallow an error and use a default, so the logged text may be the only clue that a user gets.
"""

from shardkv.wire.util.text import format_mib
from shardkv_addons.resp.parser import MAX_COMMAND_BYTES, TOO_LARGE
from shardkv_addons.resp.replies import CommandError

DOCS_PAGE = "docs/addons/redis.md"
_OTHER_TYPES = """
    HDEL HEXISTS HEXPIRE HGET HGETALL HGETDEL HGETEX HINCRBY HINCRBYFLOAT HKEYS HLEN HMGET HMSET HRANDFIELD
    HSCAN HSET HSETEX HSETNX HSTRLEN HTTL HVALS BLMOVE BLMPOP BLPOP BRPOP BRPOPLPUSH LINDEX LINSERT LLEN LMOVE
    LMPOP LPOP LPOS LPUSH LPUSHX LRANGE LREM LSET LTRIM RPOP RPOPLPUSH RPUSH RPUSHX SADD SCARD SDIFF SDIFFSTORE
    SINTER SINTERCARD SINTERSTORE SISMEMBER SMEMBERS SMISMEMBER SMOVE SORT SPOP SRANDMEMBER SREM SSCAN SUNION
    SUNIONSTORE BZMPOP BZPOPMAX BZPOPMIN ZADD ZCARD ZCOUNT ZDIFF ZINCRBY ZINTER ZINTERSTORE ZLEXCOUNT ZMPOP
    ZMSCORE ZPOPMAX ZPOPMIN ZRANDMEMBER ZRANGE ZRANGEBYLEX ZRANGEBYSCORE ZRANGESTORE ZRANK ZREM ZREMRANGEBYLEX
    ZREMRANGEBYRANK ZREMRANGEBYSCORE ZREVRANGE ZREVRANGEBYSCORE ZREVRANK ZSCAN ZSCORE ZUNION ZUNIONSTORE XACK
    XADD XAUTOCLAIM XCLAIM XDEL XGROUP XINFO XLEN XPENDING XRANGE XREAD XREADGROUP XREVRANGE XTRIM GEOADD
    GEODIST GEOHASH GEOPOS GEOSEARCH GEOSEARCHSTORE PFADD PFCOUNT PFMERGE BITCOUNT BITFIELD BITOP BITPOS GETBIT
    SETBIT
"""
_ADMIN_COMMANDS = (
    "ACL BGREWRITEAOF BGSAVE CONFIG DEBUG FAILOVER LATENCY MEMORY MONITOR REPLICAOF SAVE SHUTDOWN SLOWLOG "
    "SWAPDB"
)
_PUBLISHING = "PSUBSCRIBE PUBLISH PUBSUB PUNSUBSCRIBE SPUBLISH SSUBSCRIBE SUBSCRIBE SUNSUBSCRIBE UNSUBSCRIBE"
ERRORS = {
    **dict.fromkeys(
        _OTHER_TYPES.encode().split(), f"ERR shardkv has strings only: {{}} is not supported ({DOCS_PAGE})"
    ),
    **dict.fromkeys(_ADMIN_COMMANDS.encode().split(), "ERR {} is not supported: use `shardkv admin`"),
    TOO_LARGE.upper(): f"ERR the command has more than {format_mib(MAX_COMMAND_BYTES)}",
    b"FLUSHALL": "ERR {} is not supported: use FLUSHDB, which empties one database",
    **dict.fromkeys(
        _PUBLISHING.encode().split(), f"ERR no publish/subscribe: {{}} is not supported ({DOCS_PAGE})"
    ),
    # Redis Cluster clients recognize a standalone server by exactly this text.
    **dict.fromkeys((b"CLUSTER", b"ASKING", b"READONLY"), "ERR This instance has cluster support disabled"),
}


def unsupported_error(name: bytes) -> str:
    """The error text for a command that the proxy does not support."""
    shown = name[:64].decode(errors="replace")
    return ERRORS.get(name.upper(), f"ERR unknown command '{{}}': {DOCS_PAGE} lists those that work").format(
        shown
    )


def wrong_argument_count(name: bytes) -> CommandError:
    return CommandError(
        f"ERR wrong number of arguments for '{name[:64].decode(errors='replace').lower()}' command"
    )
