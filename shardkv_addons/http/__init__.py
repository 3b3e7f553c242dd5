"""The HTTP proxy: it serves keys to curl and any HTTP library. docs/http.md is the guide for callers.

Begin with `proxy.py`. A request passes the first two files, one of the three with routes, and then the last:

    connection.py   reads the request from an HTTP/1.1 connection
    proxy.py        admits it, and passes it to its route as an `Exchange` (`exchange.py`)
    keys.py         the routes for one key; `targets.py` decodes their keys and parameters
                    and `replace.py` implements `If-Match: *`
    ranges.py       the routes that list and watch a prefix
    connect.py      the routes of the Connect protocol, with the JSON mapping of `proto_json.py`
    clerk.py        runs the gRPC service `KV` for the request's login

All these routes call that service, so this package has no rule about permissions, quotas or retries.
`sliced_response.py` writes its large replies and its streams.
`errors.py` turns its errors into responses, `metrics.py` counts the requests, and `openapi.json` describes the
API. The listener and the check of logins are in `shardkv_addons/proxy/`.

It may import `proxy/`.
"""
