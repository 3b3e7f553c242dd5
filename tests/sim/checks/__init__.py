"""The invariants of the replicas, which the simulator checks from the inside.

Begin with `invariants.py`, which watches every replica. The main files are:

    invariants.py    the safety properties of Raft, and one owner for each key
    durability.py    a replica promises only what its disk has
    hand_overs.py    a migration changes no data
    entry_times.py   the cluster time never falls, and follows causality
"""
