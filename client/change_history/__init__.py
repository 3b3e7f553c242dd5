"""The clerk's `history`, which lists past changes from the groups' change logs. Begin with `pager.py`.

    survey.py        finds the groups whose logs are needed
    plan.py          chooses the part of each log
    pager.py         merges those parts by version, and returns them in pages
    votes.py         dates the transactions across groups, and so decides which ones a listing has
    clock_error.py   compares this machine's clock with the one that dates the changes

It may import `client/`, `shardctrler/` and `wire/`.
"""
