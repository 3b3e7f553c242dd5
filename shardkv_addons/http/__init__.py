"""The HTTP proxy: it serves keys to curl and any HTTP library. docs/addons/http.md is the guide for callers.

Begin with `proxy.py`. A request passes the first two files, and then one of the three with routes:

    connection.py   reads the request from an HTTP/1.1 connection
    proxy.py        admits it, and passes it to its route as an `Exchange` (`exchange.py`)
    keys.py         the routes for one key; `targets.py` decodes their keys and parameters
    ranges.py       the routes that list and watch a prefix
    connect.py      the routes of the Connect protocol, with the JSON mapping of `proto_json.py`

All these routes call the gRPC service `KV` (`shardkv/gateway/proxy_service.py`) with the clerk of the request's
login (`clerk.py`). So this package has no rule about permissions, quotas or retries.
`sliced_response.py` writes its large replies and its streams.
`errors.py` turns its errors into responses, `metrics.py` counts the requests, and `openapi.json` describes the
API. The listener and the check of logins are in `shardkv_addons/proxy/`.

It may import `proxy/`.
"""
