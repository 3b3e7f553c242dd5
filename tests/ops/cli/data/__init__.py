"""The tests of the commands for keys, transactions, locks and past changes."""
