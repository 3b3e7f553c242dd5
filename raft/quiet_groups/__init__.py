"""What a group needs when few or no writes arrive. Begin with `timekeeper.py`.

    timekeeper.py       logs that time has passed
    idle_sessions.py    uses that to let sessions expire
    log_aging.py        bounds a log that grows slowly

It may import `raft/` and `wire/`.
"""
