"""The tests of the controllers: the shard map, the balancer, the users and the recoveries.

Most call a state machine or a planner directly, or run in a simulated cluster (`tests/sim/world.py::in_world`).
Begin with `test_controller.py`, which has the scenarios of MIT 6.824 lab 4A.

    handlers.py          replaces the handler of a call at the running controllers
    machines.py          the controllers' state machines, without Raft
    sample_messages.py   groups and revocations to send to the controllers
    load_reports.py      shard maps and load reports for the balancer
    balance_scenes.py    clusters with a steady load, for single decisions of the balancer
"""
