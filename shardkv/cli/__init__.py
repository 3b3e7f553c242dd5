"""The `shardkv` command line, built on click.

`commands/` has one module for each topic, imported only when one of its commands runs. A command parses its
arguments, calls the client or `shardkv.admin`, and prints the result. No module imports a command: the
operations that commands share are in `shardkv.admin`, and their shared options and output are in this package.
"""
