"""The tests of the Raft core, without a driver."""
