"""The tests of shard migration.

Begin with `test_migration.py`. `migrations.py` holds a simulated migration at a given step, and
`scripted_migration.py` runs a real target against a scripted source.
"""
