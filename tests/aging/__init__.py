"""Checks that memory and CPU time depend on a cluster's live data, and not on its age.

events.py    has the kinds of event, each of which leaves the live data as it was
worlds.py    has the simulated clusters, with their clerks, proxies and archivers
counting.py  counts what these hold, and the lines that they execute
bounds.py    states what may grow, by how much, and why
census.py    compares the counts after N events and after 10 N
"""
