"""The tests of what all commands share: options, errors, times and the layout of output."""
