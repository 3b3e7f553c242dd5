"""Small helpers that the tests of several folders share. Begin with `waiting.py`.

waiting.py       `until` and `eventually`, which wait for a condition
runners.py       `on_a_real_loop` and `run_with`, which turn an `async def` into a test
cases.py         `cases`, which leaves a test's further cases to `make test-slow`
clerk_methods.py a sample call of each simple method of the clerk
refusals.py      `assert_refused`, which checks why a command has failed
timing.py        the duration of a call, and a time that separates two writes
memory.py        `tracing_memory`, which measures allocations
live_files.py    reads the directories of running replicas
saved_files.py   the forms in which people and programs save a text file
bad_sectors.py   real files with sectors that cannot be read
power.py         what a loss of power would leave of real files
real_redis.py    starts a real `redis-server`
redis_proxy.py   starts a Redis proxy in front of a running cluster
audit_search.py  runs the manual's searches of the audit logs
"""
