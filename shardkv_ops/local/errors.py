"""The errors of a local cluster."""

from shardkv_ops.errors import ExplainedError


class ClusterError(ExplainedError, kind="ClusterError"):
    """The cluster cannot be started or stopped. The text says why in one line."""


class Interrupted(ClusterError, kind="Interrupted"):
    """A signal has interrupted the start of a cluster."""
