"""Feature levels, which keep a new command out of a log until every replica can apply it.

feature_levels.py   raises the level after a rolling upgrade, for the controllers and for groups
oldest_member.py    records for it the oldest release that a member was seen to run
"""
