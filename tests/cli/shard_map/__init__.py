"""The tests of the commands that read or change the shard map.

`test_waiting.py` has `--wait`. Its progress line is tested in `tests/cli/shared/`, and its rules in
`tests/admin/`.
"""
