"""The simulator's liveness mode, after TigerBeetle's: faults become permanent, and the remainder must work.

The table in `tests/majority/` tries every command under one fault. These seeds combine several faults with
admin operations in progress. Begin with `model.py`, and then read `soak.py`, which runs one seed:

    model.py           What must work, given the faults and the place of the data.
    situation.py       Reads those facts from a simulated world.
    faults.py          The faults, and whom they strike.
    operations.py      The admin operations, which go through the real command line and preflight checks.
    probes.py          The calls of clerks and gRPC callers that must work.
    failing_calls.py   The calls that may fail, but must end.
    archiving.py       An archiver, whose archive must advance.
    timers.py          The timers that the faults of a long run must outlast.
    reports.py         Checks `status` against the probes, and follows its advice.
    cells.py           Chosen combinations, in which the bugs of `tests/mutants/liveness.py` show.
    long_cells.py      The combinations whose faults outlast every timer.
"""
