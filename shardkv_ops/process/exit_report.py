"""The pipe over which a replica tells its node that it exits because its Raft log is corrupt.

The exit status is 1 for any failure, and the replica's disk may take no further file.
After an installation, a node of the previous release starts this release's replicas, so the format is fixed.
"""

import os
from contextlib import suppress
from typing import Self

from google.protobuf.message import DecodeError

from shardkv.raft import CorruptLog
from shardkv.shardctrler import nodes_pb2 as pb

EXIT_REPORT_VARIABLE = "SHARDKV_EXIT_REPORT"  # The descriptor of the replica's end of the pipe.
MAX_REASON_LENGTH = 200  # The reason is truncated to this many characters, since each heartbeat repeats it.
MAX_REPORT_BYTES = 4096  # Any report is shorter, and any pipe holds this much.


class ExitReason(str):
    """Why a process has exited: a text for people, with the corruption that it has reported, if any."""

    corrupt_log: pb.LogCorruption | None

    def __new__(cls, text: str, corrupt_log: pb.LogCorruption | None) -> Self:
        reason = super().__new__(cls, text)
        reason.corrupt_log = corrupt_log
        return reason


def as_corruption(error: CorruptLog) -> pb.LogCorruption:
    # A path may have bytes that are not UTF-8, which protobuf rejects.
    reason = error.detail[:MAX_REASON_LENGTH].encode(errors="replace").decode()
    return pb.LogCorruption(file=error.file, reason=reason)


def report_to_node(error: CorruptLog) -> None:
    """Write the report, if a node has started this process."""
    descriptor = os.environ.get(EXIT_REPORT_VARIABLE, "")
    if descriptor.isdecimal():
        with suppress(OSError):  # The node may have died.
            os.write(int(descriptor), as_corruption(error).SerializeToString())


class ExitReportPipe:
    """The node's side, for one run of a replica. Creating it raises OSError."""

    def __init__(self) -> None:
        self._read_end, self.write_end = os.pipe()
        os.set_blocking(self._read_end, False)

    def read(self) -> pb.LogCorruption | None:
        """The report of the process, which must have exited."""
        try:
            return pb.LogCorruption.FromString(os.read(self._read_end, MAX_REPORT_BYTES))
        except BlockingIOError, DecodeError:
            return None

    def close(self) -> None:
        os.close(self._read_end)
        os.close(self.write_end)
