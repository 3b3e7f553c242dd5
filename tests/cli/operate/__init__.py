"""The tests of `status`, and of the commands that manage replicas and nodes."""
