"""The tests of compatibility with the last release's clients, servers and manual, and with all stored data.

Most run the code of that release as real processes, and so need the Git history. Begin with `test_upgrades.py`,
which tests rolling upgrades.

    releases.py          names the last release, and unpacks its code (`code_of`)
    feature_levels.py    upgrades the processes of a cluster, and waits for their feature levels
    stored_clusters.py   unpacks the data of earlier versions from `stored/`, and runs commands on it
    stored/killed/       has clusters that were killed during a move, and the program that makes them
    surface.py           lists the public surface, which `test_surface.py` compares with `surface.txt`

After an addition to the public surface, run `python -m tests.compat.surface --add`.
"""
