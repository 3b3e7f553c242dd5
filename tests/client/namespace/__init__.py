"""The tests of namespaces and their codecs."""
