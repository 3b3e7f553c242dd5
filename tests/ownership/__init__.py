"""An explicit-state model checker for shard ownership, like TLC, except that it runs the production code.

It explores all interleavings of a small cluster breadth first, within the bounds of a *scope*.
`python -m tests.ownership --help` lists the scopes and their options, as in:

    python -m tests.ownership --groups 2 --changes 1 --tails --abandons 1

It checks these properties in every state:

- Each key has at most one owner, which is a group that serves the key to clients.
- No acknowledged write is lost while a complete copy has it. If only a partial copy remains, it is deleted only
  after a command with `--data-is-lost` has shown its keys as lost. `writes.py` lists the exceptions.
- Without a disaster, every change ends by itself, also if the operator undoes a move on advice, or stops a
  group as soon as `leave` allows that. `moves.py::_strands_outdated_copy` is the one exception. The scopes with
  `--watched` also check that `status` then never reports a loss.
- After a disaster, the advice of `status` works. If no further fault occurs, and the operator types only the
  commands that `status` or a refusal names, all moves and recoveries end, and every key is served.

It does not cover new groups with a used number, changed addresses, transactions, restores, nodes or older
releases.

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
