"""The Raft protocol as a pure (sans-IO) state machine, with no disk, network, clock or randomness of its own.

A bare "§5.2" cites the extended Raft paper (Ongaro and Ousterhout, 2014), and "thesis §9.6" cites Ongaro's
dissertation, "Consensus: Bridging Theory and Practice".

- `core.py` is the entry point, and states the contract for the driver. `ready.py` defines the work that the
  driver gets.
- `messages.py` defines the messages, `state.py` the state of a replica, and `log.py` its log.
- `elections.py` implements leader election and pre-vote.
- `replication.py` implements log replication, CheckQuorum, leadership transfer and quiescence. `progress.py`
  adds flow control.
- `receipts.py` keeps a leader in office while a large message delays its heartbeats.
- `reads.py` implements ReadIndex and leader leases.
- `membership.py` implements quorums, learners and joint consensus.
- `space.py` decides what a replica accepts as its disk fills up, with the exceptions in `allowance.py`.

The package is not compiled with mypyc. That would save a tenth of the CPU of a single put and nothing for full
frames, and compiled code behaves differently: it rejects a set where the annotation says frozenset.
"""
