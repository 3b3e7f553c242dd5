"""Keeps the token of a URL out of Celery's banners, logs and reports."""

from shardkv_addons.celery import internals
from shardkv_addons.celery.store import SCHEME


def without_token(url: str, mask: str = "**") -> str:
    """Mask the token of a URL. kombu's own function fails on a URL with several hosts."""
    address, question_mark, query = url.partition("?")
    login, _, hosts = address.removeprefix(SCHEME).rpartition("@")
    if not login:
        return url
    user, colon, _ = login.partition(":")
    # Without a colon, the supposed user may be a misplaced token.
    shown = f"{user}:{mask}" if colon else mask
    return f"{SCHEME}{shown}@{hosts}{question_mark}{query}"


def hide_namespaced_urls() -> None:
    """Make `inspect conf` and `report` hide settings such as Django's CELERY_BROKER_URL.

    Celery masks a broker's URL only if its setting has no namespace. It has no hook for this, so its
    pattern for the names of secret settings is extended.
    """
    internals.hide_settings("_BROKER_(READ_|WRITE_)?URL$")
