"""Settings of the documentation: `make docs` builds the site in `site/`, without a network connection."""

import gc
import os
import re
import sys
from pathlib import Path

sys.path[:0] = [str(Path(__file__).parent), str(Path(__file__).parent.parent)]
gc.set_threshold(50_000, 20, 100)  # The theme copies the tree of all pages for each page.

project = "fedsim"
author = "The fedsim authors"
extensions = [
    "myst_parser",
    "sphinx.ext.autodoc",
    "sphinx.ext.autosummary",
    "sphinx.ext.napoleon",
    "sphinx_copybutton",
    "mathml",
]
myst_enable_extensions = ["dollarmath"]
myst_heading_anchors = 3
html_theme = "furo"
html_title = "fedsim"
html_math_renderer = "mathml"
html_static_path = ["static"]
html_css_files = ["site.css"]
copybutton_prompt_text = "$ "
default_role = "code"  # single backticks in docstrings mark code
autodoc_member_order = "bysource"
autodoc_typehints = "description"
exclude_patterns = ["pages.py"]

# Pages outside `docs/` that are part of the site, with the pages that include them.
INCLUDED = {
    "CONTRIBUTING.md": "contributing.md",
    "CHANGELOG.md": "changelog.md",
    "benchmarks/README.md": "benchmarks.md",
    "README.md": "index.md",
}
PAGES_OF_FOLDER = """
```{toctree}
:hidden:
:glob:

*
```
"""


def complete_navigation(app, name, source):
    """Add the pages of all algorithms and tasks to the navigation."""
    if name in ("algorithms/README", "suite/README"):
        source[0] += PAGES_OF_FOLDER


def link_from_docs(app, path, name, content):
    """Let links in an included page start from `docs/`, and lead to the pages of this site."""
    root = Path(app.srcdir).parent
    folder = Path(app.srcdir, path).resolve().parent

    def replaced(match):
        target, hash_, part = match[1].partition("#")
        place = (folder / target).resolve()
        if "://" in match[1] or not target or not place.is_relative_to(root) or not place.exists():
            return match[0]
        inside = INCLUDED.get(str(place.relative_to(root)))
        return f"]({inside or Path(os.path.relpath(place, app.srcdir)).as_posix()}{hash_}{part})"

    content[0] = re.sub(r"\]\(([^)\s]+)\)", replaced, content[0])


def escape_types(app, what, name, thing, options, lines):
    """Keep the underscore at the end of `np.bool_`, which would begin a link in reStructuredText."""
    lines[:] = [re.sub(r"(?<=np\.bool)_(?=\W|$)", r"\\_", line) if ":type" in line else line for line in lines]


def keep_formulas(app, what, name, thing, options, lines):
    """Show the indented formulas of a method as they are written, as its page and the terminal do."""
    if name.startswith("fedsim.algorithms."):
        lines[:] = re.sub(r"^(\S.*\n\n)(?= )", r"\1::\n\n", "\n".join(lines), flags=re.MULTILINE).split("\n")


def setup(app):
    """Register what changes pages on their way into the site."""
    app.connect("source-read", complete_navigation)
    app.connect("include-read", link_from_docs)
    app.connect("autodoc-process-docstring", keep_formulas, priority=100)  # before napoleon
    app.connect("autodoc-process-docstring", escape_types, priority=900)  # after napoleon
