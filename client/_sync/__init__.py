"""The blocking API. Begin with `clerk.py`, which combines `keys.py`, `transactions.py` and the other parts.
All of these files are generated, except for `driver.py`.

To change a call, edit `client/_async/`, and run `python -m scripts.unasync`.

It may import `client/` and `wire/`.
"""
