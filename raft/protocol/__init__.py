"""The Raft protocol as a pure (sans-IO) state machine, with no disk, network, clock or randomness of its own.

A bare "§5.2" cites the extended Raft paper (Ongaro and Ousterhout, 2014), and "thesis §9.6" cites Ongaro's
dissertation, "Consensus: Bridging Theory and Practice".

Begin with `core.py`, which states the contract for the driver. The driver feeds the core events, such as ticks
and messages. The core passes each to the rules below, which change the state and collect work: entries to
store, messages to send and entries to apply. The driver takes that work as a `Ready` (`ready.py`).

- `messages.py` defines the messages, `state.py` the state of a replica, and `log.py` its log.
- `elections.py` implements leader election and pre-vote.
- `replication.py` implements log replication, CheckQuorum, leadership transfer and quiescence. `progress.py`
  adds flow control, and `peer_health.py` explains how a dead or slow follower is noticed.
- `reads.py` implements ReadIndex and leader leases.
- `membership.py` implements quorums, learners and joint consensus.

These files go beyond the thesis:

- `receipts.py` keeps a leader in office while a large message delays its heartbeats.
- `space.py` decides what a replica accepts as its disk fills up, with the exceptions in `allowance.py`.
- `fitness.py` moves the leadership away from a replica with a full disk or an expired certificate, and
  `pace.py` from a slow one, by the measurements of `replica_waits.py`.
- `clock.py` is the group's replicated clock.

It may import `raft/errors.py` and `wire/`.
"""
