# This module has moved. The stub is for type checkers: see `shardkv/_former_paths.py`.

from shardkv.client.coordination.locks import *  # noqa: F403
