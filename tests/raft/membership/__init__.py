"""The tests of membership changes, disks' incarnations and forced recovery."""
