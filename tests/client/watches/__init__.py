"""The tests of watches, and of the mirrors that they keep current."""
