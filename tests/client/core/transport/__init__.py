"""The tests of the clerk's routing, batching, lanes and retries."""
