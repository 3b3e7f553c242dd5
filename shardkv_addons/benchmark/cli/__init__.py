"""The command `bench`: its options, the steps of a run, and its output.

It may import `benchmark/`.
"""
