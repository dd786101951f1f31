"""Collects the Markdown of the project in one folder, which Sphinx then reads.

The links in the Markdown are relative paths in the repository, so that they work in a clone.
Here each link is rewritten to the name that its target has on the site.
"""

import re
import shutil
from collections.abc import Iterable
from pathlib import Path

from pygments.lexers import find_lexer_class_for_filename

from broker_ext.cli.manual import SECTIONS
from interop.website.reference import commands_page, python_api_page

ROOT = Path(__file__).resolve().parents[2]
MANUAL = ROOT / "broker_ext" / "docs"

RENAMED = {
    ROOT / "README.md": "index.md",
    ROOT / "CHANGELOG.md": "changelog.md",
    ROOT / ".github" / "CONTRIBUTING.md": "contributing.md",
    ROOT / "DESIGN.md": "design.md",
    ROOT / "tests" / "README.md": "test-suite.md",
}
NAVIGATION = {
    **SECTIONS,
    "Reference": (*SECTIONS["Reference"], "command-line", "python-api"),
    "Project": ("changelog", "contributing", "design", "test-suite"),
}

_CODE_OR_LINK = re.compile(r"```.*?```|\]\((?P<path>[\w./-]+)(?=[#)])", re.DOTALL)


def write_pages(folder: Path) -> None:
    """Write all pages of the site, and every file that a page links, into an empty folder."""
    for source in (*RENAMED, *MANUAL.glob("*.md")):
        _add(source, folder)
    (folder / "command-line.md").write_text(commands_page(), encoding="utf-8")
    (folder / "python-api.rst").write_text(python_api_page(), encoding="utf-8")
    with (folder / "index.md").open("a", encoding="utf-8") as index:
        index.writelines(_menu(caption, pages) for caption, pages in NAVIGATION.items())


def _add(source: Path, folder: Path) -> str:
    """Add a file of the repository to the site, unless it is there. Returns its name there."""
    path = source.relative_to(ROOT).as_posix()
    is_in_menu = source in RENAMED or source.parent == MANUAL
    if is_in_menu:
        name = RENAMED.get(source, source.name)
    else:
        name = re.sub(r"\W", "-", path.removesuffix(".md").lower()) + ".md"
    target = folder / name
    if target.exists():
        return name
    shutil.copy(source, target)  # before the links are followed, because they may lead back here
    if target.suffix == ".md":
        text = _with_site_links(source, folder) if source.suffix == ".md" else _listing(source)
        header = "" if is_in_menu else "---\norphan: true\n---\n"
        target.write_text(header + text, encoding="utf-8")
    return name


def _with_site_links(page: Path, folder: Path) -> str:
    """Return the text of a page with rewritten links, and add the linked files to the site."""

    def rewrite(found: re.Match[str]) -> str:
        if found["path"] is None:
            return found[0]
        linked = (page.parent / found["path"]).resolve()
        if not linked.is_file():
            message = f"{page.relative_to(ROOT)} links {found['path']}, which is not a file"
            raise SystemExit(message)
        return f"]({_add(linked, folder)}"

    return _CODE_OR_LINK.sub(rewrite, page.read_text(encoding="utf-8"))


def _listing(file: Path) -> str:
    """Return a page that shows an example file."""
    lexer = find_lexer_class_for_filename(file.name)
    language = lexer.aliases[0] if lexer else "text"
    return f"# {file.name}\n\n````{language}\n{file.read_text(encoding='utf-8')}````\n"


def _menu(caption: str, pages: Iterable[str]) -> str:
    return "\n".join(["", "```{toctree}", ":hidden:", f":caption: {caption}", *pages, "```", ""])
