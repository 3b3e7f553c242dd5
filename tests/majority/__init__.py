"""A table that runs every command and every call of a clerk under faults, and expects success or one error.

Its conditions are a dead machine, a frozen one, no controllers, and a link of 8 Mbit/s. In the simulator, an
operation may take twice as long as in a healthy cluster, plus 3 s with a dead machine or 5 s with a frozen one.
Commands that move much data, need TLS or start processes also run against real processes.

The everyday commands and all calls run under two more conditions on a cluster of nodes:

- A node leads every group when its certificate expires, and its connections stay open. This allows 3 s more,
  and also runs against real processes.
- Each lookup of a client takes 5 s, and each command or new clerk begins without any addresses. This allows
  6 s more, and runs only in the simulator.

Begin with `test_table.py`. The rows are in `commands.py` and `calls.py`, and the conditions in `cells.py`.
`liveness/` has faults that strike during admin operations, and never heal.
"""
