"""The tests of the gRPC front end. `tests/addons/http/` has those of the proxy that shares it.

Begin with `test_grpc_forwarding.py`. `grpc_world.py` calls the service of simulated replicas without gRPC
itself, and `grpc_calls.py` helps with real servers.
"""
