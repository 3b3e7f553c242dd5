"""Pins a node to the directory that it has locked, whatever happens to the path of --data.

A mount, an unmount, a rename or a changed link makes that path lead elsewhere, and no check can exclude that it
does so just before a write. So the directory becomes the working directory, and all paths below it are
relative. The kernel resolves them from the open directory, as for openat(2), also in libraries such as RocksDB.
Each replica's process has its own directory as its working directory, for the same reason.
"""

import errno
import os
from pathlib import Path

from shardkv.raft import RealDirectory
from shardkv_ops.process.directory.identity import CannotStart, open_data

HERE = Path()  # The working directory.


class DataDirectory(RealDirectory):
    """The node's locked directory, which is this process's working directory from now on.

    Raises CannotStart, DirectoryInUse, OSError.
    """

    def __init__(self, path: Path) -> None:
        open_data(path).close()  # This creates the directory, and its errors name the whole path.
        os.chdir(path)
        # The kernel does not reuse the numbers of an open directory. They are not stored, because they may
        # differ after a reboot.
        self._given, self._opened = path, HERE.stat()
        super().__init__(HERE)

    def check_path(self) -> None:
        """Raise CannotStart unless the path still leads to this directory."""
        try:
            if os.path.samestat(self._given.stat(), self._opened):
                return
        except OSError as error:
            if error.errno == errno.EIO:
                return  # The heartbeats report a disk that fails.
        raise CannotStart(
            f"{self._given} no longer leads to the directory that this node has locked, so the node has "
            "stopped. After a mount, an unmount or a rename, start it again with its own disk at that path"
        )
