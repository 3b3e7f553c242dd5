"""The driver for threads, and generated parts of `client/blocking.py`. Only `driver.py` is written by hand."""
