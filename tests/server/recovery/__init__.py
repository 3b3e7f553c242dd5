"""The tests of a group that has been recovered from one replica."""
