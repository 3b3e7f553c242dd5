"""What goes wrong in a simulated cluster, and what its admins do.

Begin with `schedule.py`. The main files are:

    schedule.py   draws the faults and the changes of the map, step by step
    log_damage.py lets a log lose its beginning or its end
    clocks.py     makes one wall clock slow, fast or stepping
    holds.py      keeps short-lived states open
    strikes.py    aims faults at such a state
    races.py      adds holds and strikes in which steps race, fail or are undone
    limits.py     shrinks limits, so that little data crosses them
"""
