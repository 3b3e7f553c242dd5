"""How `make docs` builds the site: the Markdown files of this repository as they are.

The root of the sources is the root of the repository, so that one link leads to the same page here and in a
checkout. The navigation follows the README: first the pages of "Start here", and then a topic for each heading
under "Further pages". Sphinx warns about a page that the README does not list.

The browser draws the diagrams with the site's own copy of Mermaid, which `fetch_mermaid.py` provides. Without
that copy, they show as source text.
"""

import re
from importlib.metadata import version as version_of
from pathlib import Path

from pygments.lexers.special import TextLexer

ROOT = Path(__file__).resolve().parents[2]
MERMAID = ROOT / "build/mermaid"

project = "shardkv"
author = copyright = "The shardkv maintainers"
version = release = version_of("shardkv")

extensions = ["myst_parser"]
root_doc = "docs/index"
include_patterns = ["*.md", "docs/**.md", "examples/README.md"]
# Sphinx walks through all other directories, and follows their links.
exclude_patterns = [
    "**/node_modules",
    *(path.name for path in ROOT.iterdir() if path.is_dir() and path.name not in ("docs", "examples")),
]

html_theme = "furo"
html_title = f"shardkv {release}"
html_extra_path = ["extra"]
html_static_path = ["static", *([str(MERMAID)] if MERMAID.exists() else [])]
html_css_files = ["wrap.css"]
html_copy_source = False

smartquotes = False  # They would turn the two hyphens of an option into a dash.
highlight_language = "text"
myst_heading_anchors = 4

LINK = re.compile(r"\]\((?!https?:)([^)#]+)\.md\)")
FIRST_TOPIC = "Start here"
TOUR_FOLDER = "docs/internals/tour"
TOUR = f"{TOUR_FOLDER}/README"


def sections(text, marker):
    """Return the text under each heading that begins with `marker`, such as "##", by its title."""
    _, *parts = re.split(rf"(?m)^{marker} (.+)$", text)
    return dict(zip(parts[::2], parts[1::2], strict=True))


def topics():
    """Return the pages of each topic. The README's lists omit the README itself, and the tour's chapters."""
    readme = sections((ROOT / "README.md").read_text(), "##")
    texts = {FIRST_TOPIC: readme[FIRST_TOPIC], **sections(readme["Further pages"], "###")}
    chapters = [f"{TOUR_FOLDER}/{path.stem}" for path in sorted(ROOT.glob(f"{TOUR_FOLDER}/[0-9]*.md"))]
    pages_by_topic = {topic: LINK.findall(text) for topic, text in texts.items()}
    pages_by_topic[FIRST_TOPIC].insert(0, "README")
    for pages in pages_by_topic.values():
        if TOUR in pages:
            after_tour = pages.index(TOUR) + 1
            pages[after_tour:after_tour] = chapters
    return pages_by_topic


def add_navigation(app, document, source):
    """Append a toctree for each topic to the index. Sphinx makes the navigation from these."""
    if document == root_doc:
        for topic, pages in topics().items():
            options = [":maxdepth: 1", f":caption: {topic}"]
            source[0] += "\n".join(["\n```{toctree}", *options, *(f"/{page}" for page in pages), "```\n"])


def add_mermaid(app, page, template, context, doctree):
    """Load Mermaid only on the pages that have a diagram, because it is large."""
    if MERMAID.exists() and "highlight-mermaid" in context.get("body", ""):
        app.add_js_file("mermaid.min.js")
        app.add_js_file("diagrams.js")


def setup(app):
    app.add_lexer("mermaid", TextLexer)
    app.connect("html-page-context", add_mermaid)
    app.connect("source-read", add_navigation)
