"""The tests of the Redis proxy, most of which use a real cluster or a simulated one.

Begin with `test_proxy.py`, which checks the replies of a real proxy. `test_differential.py` sends the same
commands to the proxy and to a real `redis-server`, and compares their replies.

    conftest.py      the fixtures `two_groups`, the port of a shared real proxy, and `proxy`, a client of it
    raw_client.py    a minimal Redis client that shows replies as they were sent
    simulated.py     connections to a proxy in a simulated cluster
    concurrency.py   concurrent clients on keys that are spread over groups
    watch_cases.py   what can happen between WATCH and EXEC, for the simulator, Redis and old servers
"""
