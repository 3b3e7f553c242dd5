"""With this directory in PYTHONPATH, `status` names its last resorts without waiting for a possible start."""

from shardkv.wire import status

if __name__ == "sitecustomize":
    status.START_SECONDS = 0.0
