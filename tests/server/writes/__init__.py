"""The tests of the write path: admission, group commit and throttles."""
