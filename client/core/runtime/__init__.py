"""How a clerk lives in a Python process, with its threads, interruptions and forks.

    waiting.py      lets a blocking call wait for the background thread
    finalizers.py   frees what an interrupted caller has left behind
    forks.py        detects a fork
    restarting.py   restarts a background task that the program has cancelled

It may import `wire/`.
"""
