"""The checkers of histories, and the rules of the source's layout.

Begin with `linearizability.py`.

    linearizability.py    checks a history of operations on single keys
    serializability.py    checks a history of transactions
    layout.py             the rules of the layout, which `test_architecture.py` applies
    sources.py            reads and parses the source files
    shell_blocks.py       runs the manual's shell blocks
    procedures.py         reads the commands and messages that the procedures quote
"""
