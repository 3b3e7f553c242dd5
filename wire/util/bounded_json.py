"""Parses untrusted JSON with limits on size and depth. Every error is a ValueError. This module is pure.

`json.loads` raises RecursionError on deep nesting, and so does `json.dumps`. Every document that `parse_json`
accepts can be serialized again.
"""

import json
from typing import Any

MAX_BYTES = 64 << 20
MAX_DEPTH = 32  # The limit for nested lists and objects. Our own documents have at most 6 levels.
_CONTAINERS = (list, dict)


def parse_json(data: bytes | str, max_size: int = MAX_BYTES) -> Any:
    """Parse a document of at most `max_size` bytes or characters. Raises ValueError."""
    if len(data) > max_size:
        raise ValueError(f"the JSON has {len(data):,} bytes: the limit is {max_size:,}")
    try:
        document = json.loads(data)
    except RecursionError:
        raise ValueError(f"the JSON is nested more than {MAX_DEPTH} deep") from None
    level = [document]
    for _ in range(MAX_DEPTH):
        level = [child for node in level for child in _children(node) if isinstance(child, _CONTAINERS)]
        if not level:
            return document
    raise ValueError(f"the JSON is nested more than {MAX_DEPTH} deep")


def _children(node: Any) -> Any:
    if isinstance(node, dict):
        return node.values()
    return node if isinstance(node, list) else ()
