"""The tests of what a replica reports about itself and its followers."""
