"""Import and export: `shardkv load` and `shardkv dump`, whose commands in `cli.py` call `transfer.py`.

Begin with `files.py`, which chooses a file's format. Every source produces the records of `records.py`.

    CSV             `csv_header.py` finds the header, and `csv_table.py` reads the rows below it. They hold keys
                    and values (`csv_records.py`, which also writes them), or are values (`csv_rows.py`).
    JSON            `json_records.py` reads and writes it with `exact_json.py`, and `json_envelope.py` finds an
                    array inside an object.
    Other stores    `exports.py` reads their exports, and `from_redis.py` a running Redis.

`row_keys.py` checks that no two rows of a table have the same key, and `distinct_keys.py` counts the keys of a
load. `spool.py` keeps the records of checked files until they are loaded.
"""
