"""The errors of a local cluster."""

from shardkv.wire.util.error_kind import ErrorWithKind


class ClusterError(ErrorWithKind, kind="ClusterError"):
    """The cluster cannot be started or stopped. The text says why in one line."""


class Interrupted(ClusterError, kind="Interrupted"):
    """A signal has interrupted the start of a cluster."""
