"""Lets a simulated group accept the SST files of a restore."""

from shardkv.storage import sst


def accept_tables(world):
    """Let group 1 check and ingest real SST files. Returns a list that receives each ingested table."""
    ingested = []

    async def check_table(table):
        return b"hash" if await sst.is_valid(table) else None

    for process in world.of(1):
        engine = process.raft.machine.engine

        def ingest(table, end, durable_index, engine=engine):
            ingested.append(table)
            engine.write([], dict(sst.read_pairs(table)), engine.applied)

        engine.has_tables, engine.check_table, engine.ingest = True, check_table, ingest
    return ingested
