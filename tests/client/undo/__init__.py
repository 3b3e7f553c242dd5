"""The tests of `undo`, and of the history that it reads."""
