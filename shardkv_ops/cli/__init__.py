"""The `shardkv` command line, built on click.

Begin with `data/keys.py`, whose `put` shows the three steps of a command: click parses the arguments, the
client or `shardkv_ops.admin` does the work, and the command prints the result. The docstring of a command is
its help, from which docs/guide/command-reference.md is generated.

`main.py` reports all errors, and imports a command only when it runs. It finds it in `command_table.py`, or
for `admin …` in `admin_group.py`. Each subject has a folder, and what two subjects need is in `shared/`:

    data/       keys, transactions, watches, locks, queues and past changes
    shard_map/  join, leave, move and whatever else reads or changes the map
    operate/    the status, and the members, nodes and feature levels of a running cluster
    run/        starting clusters and processes
    access/     certificates, users and quotas

The commands of add-ons lie in those add-ons, and build on `interface.py`.

It may import `admin/`, `cli/shared/`, `client/`, `observe/exporting/`, `process/child.py` and `wire/`.
"""
