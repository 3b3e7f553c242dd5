"""The tests of the clerks: routing, retries, transactions, locks, watches and queues.

Most run in virtual time, against a fake group or in a simulated cluster (`tests/sim/world.py::in_world`). Some
start real processes. Begin with `test_clerk.py`, which tests batching, routing and errors.

    one_group.py               a fake group: a real state machine behind a dialer that can lose frames
    one_clerk.py               `against_one_group`, which runs a test with a clerk in front of that group
    timed_calls.py             one use of each public call, for the tests of timeouts
    stepwise_calls.py          the same for the clerk's handles too, for silence that begins during a call

The last two files take the simple calls from `tests/helpers/clerk_methods.py`.
"""
