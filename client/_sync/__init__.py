"""The blocking API, which begins in `clerk.py`. All its files are generated, except for `driver.py`.

It may import `client/` and `wire/`.
"""
