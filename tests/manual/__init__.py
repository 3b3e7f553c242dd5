"""Checks that the manual, the examples and the deployment files are true. Begin with `test_docs.py`.

    test_docs.py          the files, symbols and commands that the pages name exist
    test_guide.py         the Python blocks run as printed
    test_shell_blocks.py  the shell blocks run as printed
    test_tutorial.py      the tutorial runs in one shell
    test_recovery.py      a local cluster recovers from a lost majority
    test_tour.py          the tour's excerpts, scripts and planted bugs
    test_examples.py      the programs in the folder of examples work
    test_deploy.py        the deployment files use options that exist, and their probes work
    test_make_help.py     `make help` lists every target

The procedures that need several machines run in `tests/ops/node/`.
"""
