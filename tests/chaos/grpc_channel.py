"""A real gRPC channel to several replicas, with the retry policy that the manual recommends."""

import json
from collections.abc import Sequence
from typing import Any

import grpc.aio

from shardkv.kv_pb2_grpc import KVStub
from tests.gateway.grpc_world import MAX_ATTEMPTS, RpcFailure

RETRY_POLICY = {
    "maxAttempts": MAX_ATTEMPTS,
    "initialBackoff": "0.1s",
    "maxBackoff": "1s",
    "backoffMultiplier": 2,
    "retryableStatusCodes": ["UNAVAILABLE"],
}


class RealChannel:
    def __init__(self, addresses: Sequence[str], retries: bool = True) -> None:
        config: dict[str, Any] = {"loadBalancingConfig": [{"round_robin": {}}]}
        if retries:
            config["methodConfig"] = [{"name": [{}], "retryPolicy": RETRY_POLICY}]
        options = {
            "grpc.service_config": json.dumps(config),
            "grpc.enable_http_proxy": 0,
            "grpc.use_local_subchannel_pool": 1,
            "grpc.initial_reconnect_backoff_ms": 100,
            "grpc.max_reconnect_backoff_ms": 500,
        }
        self._channel = grpc.aio.insecure_channel(f"ipv4:{','.join(addresses)}", tuple(options.items()))
        self.stub, self.close = KVStub(self._channel), self._channel.close

    async def call(self, method: str, request: Any, timeout: float) -> Any:
        """Raises RpcFailure."""
        try:
            return await getattr(self.stub, method)(request, timeout=timeout, wait_for_ready=True)
        except grpc.aio.AioRpcError as error:
            raise RpcFailure(error.code(), error.details(), error.trailing_metadata()) from None
