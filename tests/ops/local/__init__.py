"""The tests of local clusters: `up`, `down`, and the processes that they manage."""
