"""Runs the command line as `python -m shardkv.cli.main`. Delete in 0.20.

An upgrade replaces the package before it restarts the nodes. Meanwhile, a node of 0.18 starts its replicas with
this module, and a replica restarts itself with the same arguments.
"""

from shardkv_ops.cli.main import main

if __name__ == "__main__":
    main()
