"""An explicit-state model checker for shard ownership, like TLC, except that it runs the production code.

It explores all interleavings of a small cluster breadth first, within the bounds of a *scope*.
`docs/testing.md` says what it checks, and `python -m tests.ownership --help` lists the scopes.

These parts are only modelled:

- Raft. A group is one leader that commits at once. The survivor of a disaster may have any earlier state, and
  at most one uncommitted entry.
- The copy of a shard. It has two chunks without data, and the search tracks which writes each would carry.
- Time. Any timeout may expire, and one reply at a time may be delayed without limit. But no reply of the
  controllers outlasts their recovery.
- The operator, who declares a group lost only if its disks are really gone.
- The controllers' handlers of queries. Changes of the map skip the leader's checks, such as the wait before a
  split.

Begin with `search.py`. These are the modules, from the bottom up:

    memo.py          the caches, which let the real code run only once for each input
    process.py       what replaces Raft, the network and the clock
    group.py         a group: the real state machine, tasks and services
    controllers.py   the controllers: the real state machine and repair commands
    tasks.py         a real coroutine as a function of the replies that it gets
    cluster.py       the states of all processes, and one run of a task among them
    writes.py        which copies have which writes, and the safety properties
    advice.py        an operator who runs `status`, and follows its advice
    scopes.py        the bounds of each search
    moves.py         all that can happen next: tasks, commands and faults
    liveness.py      the property that every state leads to a healthy cluster
    search.py        the search itself
    traces.py        the text of a violation
"""
