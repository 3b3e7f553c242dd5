"""Selects, orders and runs the tests, and checks these tools. Begin with `tiers.py`.

tiers.py          divides the tests into the quick, the slow and the release tier
release_tier.py   lists the tests of the release tier
ordering.py       starts the long tests first
cpu_timeouts.py   counts the timeout of a computing test in CPU time
tracing.py        runs any tests with OpenTelemetry tracing on
nursery.py        forks the tests' processes from one that has already imported shardkv
nursery_relay.py  lets a shell command use the nursery
"""
