"""The generators of the reference pages, one module for each page. `docs/generate.py` runs them.

A generator yields the blocks of its page, such as headings, paragraphs and tables (`markdown.py`).

The output must be the same everywhere. So signatures are copied from the source text, and options are described
from their declarations: `inspect.signature` and click's own formatter vary between versions.
"""
