"""The services of one replica of a group: reads and writes, shard migration, transaction recovery, watches and
read snapshots. Nothing here depends on the process that hosts the replica.
"""
