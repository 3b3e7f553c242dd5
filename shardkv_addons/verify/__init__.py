"""The checked load of `shardkv verify`, which judges every reply of a cluster while it runs.

A checker of linearizability, such as Knossos or Porcupine, searches a whole history for a legal order. This one
needs neither the search nor the history, because each key has one owner, with at most one write in flight. So
the owner always knows which values a read may return. The price is that writes never contend for a key.

Begin with `judge.py`. Each file imports only those above it:

    judge.py       the rules: what a read may return, and which violation it shows otherwise
    placement.py   the names of the keys, and how they get into every shard
    report.py      the counts, the outages, the printed lines and the verdict
    owners.py      the tasks that make the calls, and pass their results to the rules
    run.py         a whole run, which follows the shard map, and starts and ends the owners
    sweep.py       the searches for the keys of applications, and for those of a killed run

A run gets its clerks and its randomness from outside, so the simulator runs it too.
"""
