"""The tests of the commands that read or change the shard map.

`test_waiting.py` has `--wait`. Its progress line is tested in `tests/ops/cli/shared/`, and its rules in
`tests/ops/admin/`.
"""
