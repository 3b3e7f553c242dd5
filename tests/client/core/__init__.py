"""The tests of the clerk's core: sessions, the order of writes and deadlines."""
