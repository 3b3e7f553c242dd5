"""The tests of the read path: barriers, pages and slices."""
