"""Mutation testing: plants small bugs in the source, one at a time, and reports those that no test finds.

`mutants.py` lists the bugs, `coverage.py` measures which tests can notice each, and `trials.py` runs those
tests. All of this happens in a copy of the checkout (`workspace.py`). Even there, only the compiled code
changes, so a test that reads the source cannot catch a mutant by its text.

The usual tools do not fit. mutmut derives a module's name from its path, but we import `raft/` as
`shardkv.raft`, and it skips properties. cosmic-ray runs one fixed command for every mutant, which takes minutes
here. Neither drops a clause or a guard, which are the bugs that our tests miss most often.
"""
