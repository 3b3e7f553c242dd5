"""The timeout of calls to a real gRPC server, and the trailers of those that fail."""

from collections.abc import Callable
from typing import Any

import grpc

SECONDS = 30


def trailers_of(call: Callable[[], Any]) -> dict[str, str]:
    """The trailers of a call that fails, or none if it succeeds."""
    try:
        call()
    except grpc.RpcError as error:
        return dict(error.trailing_metadata())
    return {}
