"""The HTTP proxy: it serves keys to curl and any HTTP library. docs/http.md is the guide for callers.

`proxy.py` admits each request that arrives on a `connection.py`, and passes it as an `exchange.py` to the plain
routes (`keys.py`, `ranges.py`) or to the Connect protocol (`connect.py`). All of them call the gRPC service
`KV`, which `clerk.py` runs for each login. So this package has no rule about permissions, quotas or retries.
"""
