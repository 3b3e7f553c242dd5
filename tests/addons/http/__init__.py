"""The tests of the HTTP proxy. Begin with `test_proxy.py`, which uses each route.

`test_limits.py` checks the manual's limits, with the clock of `stepped_proxy.py`. `clients.py` has the tests'
own clients, and `outside/` uses other programs. `tests/addons/proxy/` covers what both proxies share.
"""
