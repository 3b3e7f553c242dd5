"""The tests of how a follower catches up: from the backlog, or from a snapshot."""
