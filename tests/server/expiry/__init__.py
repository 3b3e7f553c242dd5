"""The tests of the pace at which keys expire."""
