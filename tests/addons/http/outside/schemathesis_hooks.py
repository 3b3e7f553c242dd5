"""Hooks that the schemathesis process of test_openapi.py loads.

They replace only valid values, and only by other valid ones, so that an invalid request stays invalid.
"""

import json
from itertools import count

import schemathesis

MIN_TIMEOUT_MS = 60_000
MAX_LIMIT = 2**32 - 1
REQUEST_NUMBERS = count()


def is_number_up_to(value, maximum):
    text = str(value)
    return text.isascii() and text.isdigit() and 1 <= int(text) <= maximum


@schemathesis.hook
def filter_case(context, case):
    """OpenAPI cannot express that the two conditions of a PUT exclude each other."""
    has_both_conditions = "If-Match" in case.headers and "If-None-Match" in case.headers
    return not (case.method == "PUT" and has_both_conditions)


@schemathesis.hook
def before_call(context, case, kwargs):
    # With a short timeout, the result would depend on the machine's speed.
    if is_number_up_to(case.headers.get("Connect-Timeout-Ms"), MIN_TIMEOUT_MS):
        case.headers["Connect-Timeout-Ms"] = str(MIN_TIMEOUT_MS)
    # Each write needs its own key, which no schema can express.
    if isinstance(key := case.headers.get("Idempotency-Key"), str) and key.strip():
        case.headers["Idempotency-Key"] = f"{key}{next(REQUEST_NUMBERS)}"
    # A watch must end. Each one begins with a reset, and one without a prefix continues with a stored key.
    if case.path == "/v1/watch" and is_number_up_to(case.query.get("limit", 1), MAX_LIMIT):
        case.query["limit"] = 1 if case.query.get("prefix") else 2


@schemathesis.deserializer("application/x-ndjson")
def last_event(context, response):
    """The document's schema describes one line of a watch."""
    return json.loads(response.content.splitlines()[-1])
