"""Error messages for a feature that is used during a rolling upgrade, before all servers support it."""

import re

UPGRADE_FIRST = "upgrade all servers first"
OLD_CLERK = "this client is older than the previous release: upgrade its package `shardkv`"
NOT_YET_REASON = f"the group's feature level is too low for this operation: {UPGRADE_FIRST}"
NO_VERSIONS_REASON = f"versions of keys need feature level 6, which the group has not reached: {UPGRADE_FIRST}"

# How released servers reject requests that they do not support. They send no code for it. The controllers'
# replies are part of their replicated state, so even this version cannot reword them.
_FROM_OLDER_SERVER = re.compile(r"but this server reads \d+ to \d+|ha(s|ve) no call '|: upgrade them first")
# A controller says this about an operation that it does not know. Our own clients always send a session.
_NO_OPERATION = "the request needs an operation and a random session of 16 bytes"


def with_upgrade_hint(text: str) -> str:
    """Add the remedy to an error text that comes from a server which is too old for the request."""
    text = text.replace(_NO_OPERATION, "the controllers do not know this request: upgrade them first")
    if UPGRADE_FIRST in text or not _FROM_OLDER_SERVER.search(text):
        return text
    return f"{text.replace(': upgrade them first', '')}: {UPGRADE_FIRST}"
