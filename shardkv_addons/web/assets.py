"""Bundles a page with its style sheet and scripts, so that it is one response and needs no network."""

import re
from importlib.resources import files

STYLE_SHEET = re.compile(r'<link rel="stylesheet" href="(\w+\.css)">')
SCRIPT = re.compile(r'<script src="(\w+\.js)"></script>')


def bundle(name: str) -> bytes:
    """Return the HTML file `name` of this package, with the files that it refers to inlined."""
    html = STYLE_SHEET.sub(lambda match: f"<style>\n{_read(match[1])}</style>", _read(name))
    return SCRIPT.sub(lambda match: f"<script>\n{_read(match[1])}</script>", html).encode()


def _read(name: str) -> str:
    return files("shardkv_addons.web").joinpath(name).read_text(encoding="utf-8")
