"""The configuration of Sphinx."""

import re
from importlib import metadata

from pygments.lexers import get_lexer_by_name
from sphinx.application import Sphinx

project = "amqtt-durable"
release = metadata.version(project)

extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon", "interop.website.search"]
myst_heading_anchors = 4
smartquotes = False  # or "--config" outside a code span would get a dash
highlight_language = "none"

default_role = "literal"
suppress_warnings = ["ref.python"]  # two public classes are called Message
autodoc_member_order = "bysource"
maximum_signature_line_length = 90
python_use_unqualified_type_names = True
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_title = f"{project} {release}"
templates_path = ["templates"]
html_static_path = ["static"]
html_css_files = ["tables.css", "code.css"]
html_js_files = ["tables.js"]
html_copy_source = False
html_show_copyright = False


def _list_fields(
    _app: Sphinx, _kind: str, _name: str, _object: object, _options: object, lines: list[str]
) -> None:
    """Turn the lines "name: meaning" of a docstring, with their continuations, into a list."""
    field = re.compile(r"^([a-z_]+(?:, [a-z_]+)*): (.*(?:\n +\S.*)*)", re.MULTILINE)
    text = field.sub(
        lambda found: f"\n- ``{found[1]}``: {' '.join(found[2].split())}\n", "\n".join(lines)
    )
    lines[:] = text.split("\n")


def _skip_tuple_fields(
    _app: Sphinx, _kind: str, _name: str, member: object, _skip: bool, _options: object
) -> bool | None:
    """Leave out Python's placeholder for a field of a named tuple. The class lists its fields."""
    return True if str(member.__doc__).startswith("Alias for field number") else None


def setup(app: Sphinx) -> None:
    app.connect("autodoc-skip-member", _skip_tuple_fields)
    app.connect("autodoc-process-docstring", _list_fields)
    # names of code blocks that the manual uses and Pygments does not know
    for name, language in {"conf": "text", "yml": "yaml"}.items():
        app.add_lexer(name, type(get_lexer_by_name(language)))
