"""The errors of HTTP requests: those of gRPC, as in the Connect protocol, with two more fields."""

from math import ceil

from grpc import StatusCode

from shardkv.gateway.errors import INCONCLUSIVE, MAX_MESSAGE_BYTES, CallFailed, ErrorCode

# The HTTP status for each code that the service uses, from the Connect protocol's table of error codes.
HTTP_STATUSES = {
    StatusCode.UNKNOWN: 500,
    StatusCode.INVALID_ARGUMENT: 400,
    StatusCode.DEADLINE_EXCEEDED: 504,
    StatusCode.NOT_FOUND: 404,
    StatusCode.PERMISSION_DENIED: 403,
    StatusCode.RESOURCE_EXHAUSTED: 429,
    StatusCode.FAILED_PRECONDITION: 400,
    StatusCode.ABORTED: 409,
    StatusCode.OUT_OF_RANGE: 400,
    StatusCode.UNIMPLEMENTED: 501,
    StatusCode.UNAVAILABLE: 503,
    StatusCode.UNAUTHENTICATED: 401,
}


class HttpError(CallFailed):
    """An error for which HTTP has a more specific status than the Connect protocol, or needs headers."""

    def __init__(self, http_status: int, code: ErrorCode, text: str, **headers: str) -> None:
        super().__init__(code, text)
        self.http_status, self.headers = http_status, headers


def invalid(text: str) -> CallFailed:
    return CallFailed(ErrorCode.INVALID, text)


def unauthenticated(text: str) -> CallFailed:
    return CallFailed(ErrorCode.DENIED, text, status=StatusCode.UNAUTHENTICATED)


def deadline_exceeded(text: str) -> CallFailed:
    return CallFailed(ErrorCode.NOT_REACHABLE, text, status=StatusCode.DEADLINE_EXCEEDED)


def _code_of(error: CallFailed) -> StatusCode:
    # The executor takes every busy reply of another replica for overload, because a replica has charged its
    # caller's quota before it forwards. A proxy learns of quotas only from these replies.
    return StatusCode.RESOURCE_EXHAUSTED if error.code is ErrorCode.BUSY else error.status


def http_status_of(error: CallFailed) -> int:
    return error.http_status if isinstance(error, HttpError) else HTTP_STATUSES[_code_of(error)]


def error_document(error: CallFailed, is_write: bool = False) -> dict[str, object]:
    """The body of an error. `is_write` means that the request is a write, and has reached the service."""
    return {
        "code": _code_of(error).name.lower(),
        "message": str(error)[:MAX_MESSAGE_BYTES],
        "reason": error.code.value,
        "may_be_applied": is_write and error.code in INCONCLUSIVE,
    }


def error_headers(error: CallFailed) -> dict[str, str]:
    """The headers of an error. They consist of constants and numbers, and never of the caller's text."""
    headers = {"shardkv-error": error.code.value}
    if error.retry_after:
        headers["Retry-After"] = str(ceil(error.retry_after))
    if error.status is StatusCode.UNAUTHENTICATED:
        # A browser would prompt for Basic credentials, and then send them by itself.
        headers["WWW-Authenticate"] = 'Bearer realm="shardkv"'
    if isinstance(error, HttpError):
        headers |= error.headers
    return headers
