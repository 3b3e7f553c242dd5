"""Import and export: the file formats and sources of `shardkv load` and `shardkv dump`.

Begin with `files.py`, which chooses a file's format. Every source produces the records of `records.py`.

    CSV             `csv_header.py` skips comments. `csv_records.py` reads and writes keys and values, and
                    `csv_rows.py` reads whole rows.
    JSON            `json_records.py` reads and writes it with `exact_json.py`, and `json_envelope.py` finds an
                    array inside an object.
    Other stores    `exports.py` reads their exports, and `from_redis.py` a running Redis.

`row_keys.py` checks that no two rows of a table have the same key. `spool.py` keeps the records of checked
files until they are loaded.
"""
