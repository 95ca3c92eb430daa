"""Fonts for names in any script: a figure falls back to an installed font that has the characters."""

from __future__ import annotations

import logging
import unicodedata
import warnings
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

LOG = logging.getLogger(__name__)
EAST_ASIAN = ("CJK", "HIRAGANA", "KATAKANA", "HANGUL", "BOPOMOFO", "IDEOGRAPHIC", "FULLWIDTH")
EAST_ASIAN_PACKAGES = "fonts-noto-cjk (Debian, Ubuntu) or google-noto-sans-cjk-fonts (Fedora)"
GENERAL_PACKAGES = "fonts-noto-core (Debian, Ubuntu) or google-noto-sans-fonts (Fedora)"


def families(texts: Iterable[str]) -> list[str]:
    """Return matplotlib's font families, followed by installed families that contain the missing characters."""
    import matplotlib

    usual = list(matplotlib.rcParams["font.family"])
    characters = {c for text in texts if not text.isascii() for c in text if c.isprintable() and not c.isspace()}
    missing = characters - _characters(_font_file(tuple(usual)))
    if not missing:
        return usual
    return [*usual, *_fallback_families("".join(sorted(missing)))]


def use_fonts(figure: Any) -> None:
    """Give the non-ASCII texts of a figure a list of font families that together contain their characters."""
    from matplotlib.text import Text

    non_ascii_texts = [text for text in figure.findobj(Text) if not text.get_text().isascii()]
    if not non_ascii_texts:
        return
    family_names = families(text.get_text() for text in non_ascii_texts)
    # A single family is matplotlib's default, so there is no fallback to add.
    if len(family_names) > 1:
        for text in non_ascii_texts:
            text.set_fontfamily(family_names)


@contextmanager
def without_glyph_warnings() -> Iterator[None]:
    """Hide matplotlib's warnings about missing characters. `families` has already suggested a package."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", message="Glyph .* missing from")
        yield


@cache
def _fallback_families(missing: str) -> tuple[str, ...]:
    """Find fallback fonts: return installed font families that together contain the `missing` characters.

    If no font has some of the characters, a warning suggests a package to install.
    """
    from matplotlib import font_manager

    names = []
    uncovered = set(missing)
    # The system is searched again, because matplotlib's list of fonts may be outdated. Regular styles come first.
    files = sorted(font_manager.findSystemFonts(), key=lambda file: ("Regular" not in file, file))
    for file in files:
        covered = uncovered & _characters(file)
        if covered:
            font_manager.fontManager.addfont(file)
            names.append(font_manager.get_font(file).family_name)
            uncovered -= covered
    if uncovered:
        shown = "".join(sorted(uncovered)[:10])
        is_east_asian = any(unicodedata.name(c, "").startswith(EAST_ASIAN) for c in uncovered)
        packages = EAST_ASIAN_PACKAGES if is_east_asian else GENERAL_PACKAGES
        LOG.warning("No installed font has the characters %s. Install %s.", shown, packages)
    return tuple(dict.fromkeys(names))


def _font_file(family_names: tuple[str, ...]) -> str:
    """Return the file of the font that matplotlib chooses for these families."""
    from matplotlib import font_manager

    return str(font_manager.findfont(font_manager.FontProperties(family=list(family_names))))


@cache
def _characters(file: str) -> frozenset[str]:
    """Return the characters that a font file contains."""
    from matplotlib import font_manager

    try:
        return frozenset(map(chr, font_manager.get_font(file).get_charmap()))
    except RuntimeError, OSError:  # a damaged file, or a format that FreeType does not read
        return frozenset()
