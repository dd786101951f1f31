"""A Sphinx extension that writes the text of every section for `static/search.js`.

Sphinx's own search ignores numbers such as 410, finds whole pages instead of sections, and shows
no excerpts when the site is opened from disk.
"""

import json
from collections.abc import Iterator

from docutils import nodes
from sphinx.application import Sphinx

from interop.website.pages import NAVIGATION

_USER_PAGES = {"index"}.union(*(pages for menu, pages in NAVIGATION.items() if menu != "Project"))


def _sections(app: Sphinx) -> Iterator[dict[str, object]]:
    for page in sorted(app.env.found_docs):
        for section in app.env.get_doctree(page).findall(nodes.section):
            heading, *body = section.children
            text = " ".join(part.astext() for part in body if not isinstance(part, nodes.section))
            yield {
                "url": f"{page}.html#{section['ids'][0]}",
                "page": app.env.titles[page].astext(),
                "heading": heading.astext(),
                "text": " ".join(text.split()),
                "isForUsers": page in _USER_PAGES,
            }


def _write_sections(app: Sphinx, error: Exception | None) -> None:
    """Write a script instead of JSON, because a page on disk may not fetch a file."""
    if error is None:
        script = f"const SECTIONS = {json.dumps(list(_sections(app)))};\n"
        (app.outdir / "sections.js").write_text(script, encoding="utf-8")


def setup(app: Sphinx) -> None:
    app.connect("build-finished", _write_sections)
