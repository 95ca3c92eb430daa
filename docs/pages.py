"""Write the generated pages: docs/algorithms/ has the algorithms, docs/reference/ the keys, and docs/api/ the names.

`python docs/pages.py` writes the pages, and a test checks that they are current.
"""

from __future__ import annotations

from pathlib import Path

from algorithm_pages import common_page, index, page
from api_page import api_page
from reference_pages import references
from suite_page import pages as suite_pages

from fedsim.components import registry

DOCS = Path(__file__).parent


def pages() -> dict[Path, str]:
    """Return the text of every generated page by its file."""
    texts = {"algorithms/README": index(), "reference/algorithm-keys": common_page(), "api/README": api_page()}
    texts |= {f"suite/{name}": text for name, text in suite_pages().items()}
    texts |= {f"algorithms/{kind}": page(kind) for kind in registry.kinds("algorithm")}
    texts |= {f"reference/{name}": text for name, text in references().items()}
    return {DOCS / f"{name}.md": text for name, text in texts.items()}


if __name__ == "__main__":
    for file, text in pages().items():
        file.parent.mkdir(exist_ok=True)
        file.write_text(text)
