"""The scripts of the tour, which drive the production code one step at a time.

Begin with `scripts.py`. Each folder of scripts has an interpreter, such as `raft_script.py` for `raft/`.
`test_scenarios.py` compares their output with the recorded one.
"""
