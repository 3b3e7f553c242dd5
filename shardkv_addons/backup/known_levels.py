"""Rejects a group's state or log if its feature level is newer than this release.

The checks come before anything else is parsed, because a newer level may have other encodings.
"""

from shardkv.raft import STAMP
from shardkv.state import commands, layout
from shardkv.storage.engine import Engine
from shardkv.wire.kv.features import LEVEL
from shardkv_addons.backup.manifest import NEWER_COMMAND_ADVICE, BackupError


def check_state_level(engine: Engine) -> None:
    """Raise BackupError if this state is too new."""
    _check_level(int.from_bytes(engine.get(layout.LEVEL) or b"", "big"))


def check_command_level(data: bytes) -> None:
    """Raise BackupError if this stamped command raises the level too high."""
    if data[STAMP.size] == commands.RAISE_LEVEL:
        _check_level(data[STAMP.size + 1])


def _check_level(level: int) -> None:
    if level > LEVEL:
        raise BackupError(
            f"the data has feature level {level}, but this version of shardkv reads only levels up to "
            f"{LEVEL}: {NEWER_COMMAND_ADVICE}"
        )
