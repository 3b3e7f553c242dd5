"""What the commands of several subjects need. No command is defined here.

Begin with `common.py`.

    Parsing     `common.py` has the building blocks of all commands, and `options.py` the connection options.
                Files such as `key_arguments.py` and `times.py` each read one kind of argument.
    Connecting  `clerk.py` creates a clerk from the options, and `session.py` an admin's session.
    Printing    `output.py` formats tables and JSON, `layout.py` wraps them for a terminal, and `progress.py`
                shows how far a long step is.
    Wording     `waiting.py` says what `--wait` waits for, `map_changes.py` what was split and moved, and
                `departed_groups.py` which groups have left.

It may import `admin/`, `client/`, `local/`, `observe/`, `process/`, `shardctrler/` and `wire/`.
"""
