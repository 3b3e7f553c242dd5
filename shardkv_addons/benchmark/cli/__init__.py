"""The command `bench`: its options, its changes of the map, and its output.

It may import `benchmark/`.
"""
