"""The `shardkv` command line, built on click.

Begin with `main.py`, which finds a command in `command_table.py` and reports all errors. It imports a module of
`commands/` only when one of its commands runs. A command parses its arguments, calls the client or
`shardkv.admin`, and prints the result. No module imports a command, so what commands share is in this package:

    Parsing     `common.py` has the building blocks of all commands, and `options.py` the connection options.
                `keys.py`, `key_ranges.py`, `times.py`, `timeouts.py` and `ttl_options.py` each read one kind of
                argument. `server_options.py`, `backup_options.py` and `restore_options.py` have the options of
                related commands. `ignored_options.py` warns of options that have no effect.
    Connecting  `clerk.py` creates a clerk from the options, and `session.py` an admin's session.
                `node_login.py` logs in with a node's certificate. `first_contact.py` detects a rejected one.
    Printing    `output.py` formats tables and JSON, and `layout.py` wraps them for a terminal. `progress.py`
                shows progress, and `waiting.py` what a change waits for. `status_table.py`, `node_table.py`,
                `map_changes.py` and `departed_groups.py` each print one kind of result.

Some commands need more than that:

    probe.py            the fast path of `shardkv health`, for the probes of containers
    supervisor.py       ends the program of `shardkv lock` before its lease ends
    archive_service.py  installs the archiver as a service; `archive_log.py` prints its log
    keyboard.py         reads the key that ends a full-screen view
"""
