"""The blocking API, which begins in `clerk.py`. All its files are generated, except for `driver.py`.

To change a call, edit `client/_async/`, and run `python -m scripts.unasync`.

It may import `client/` and `wire/`.
"""
