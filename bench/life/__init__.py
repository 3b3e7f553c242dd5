"""The benchmark that takes one real group through its life. `__main__.py` describes it."""
