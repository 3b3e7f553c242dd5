"""The base class of the errors that operations and add-ons word for the user."""

from shardkv.wire.util.error_kind import ErrorWithKind


class ExplainedError(ErrorWithKind):
    """Its message says what failed and why, so a command prints it without the kind, and exits with 1."""
