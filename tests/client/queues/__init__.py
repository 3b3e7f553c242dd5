"""The tests of work queues."""
