"""The tests of the transactions' API and buffer."""
