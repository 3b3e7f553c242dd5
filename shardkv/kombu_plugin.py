"""Registers the scheme `shardkv://` with kombu, so that a URL alone selects our broker for Celery.

kombu has no entry point for transports, and it rejects an import path in a URL. But it loads the
entry points for serializers before Celery opens any connection, so `pyproject.toml` lists this module there.
Every program that uses kombu therefore imports it. It must stay cheap, and must not import Celery.
"""

from kombu.transport import TRANSPORT_ALIASES

TRANSPORT_ALIASES.setdefault("shardkv", "shardkv.celery:Transport")

# The entry point's value: an encoder, a decoder and a content type. Without the first two, it has no effect on
# the messages that a program can send or accept.
NO_SERIALIZER = (None, None, "application/x-shardkv-unused")
