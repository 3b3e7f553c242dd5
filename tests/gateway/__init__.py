"""The tests of the gRPC front end. `tests/http/` has those of the proxy that shares it."""
