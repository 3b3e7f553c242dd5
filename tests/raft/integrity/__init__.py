"""The tests of the detection and the repair of corruption."""
