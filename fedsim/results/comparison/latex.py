r"""Tables for papers: `tabular` environments that only need `booktabs` and fit into one of two columns.

Many characters in names cause an error in LaTeX, or are printed differently. For example, `[` and `*` after the end of
a row are arguments of `\\`, and `<` is printed as an inverted exclamation mark in the default encoding.
"""

from __future__ import annotations

import re
import textwrap
import unicodedata
from collections.abc import Iterable, Sequence
from dataclasses import replace

from fedsim.results.comparison.section import Bold, Section

SPECIAL = {
    "\\": r"\textbackslash{}",
    "~": r"\textasciitilde{}",
    "^": r"\textasciicircum{}",
    "`": r"\`{}",
    '"': "''",  # babel gives `"` other meanings
    "<": "$<$",
    ">": "$>$",
    "|": "$|$",
} | {character: f"\\{character}" for character in "&%$#_{}"}
SYMBOLS = {
    "\N{DAGGER}": r"\dag{}",
    "\N{DOUBLE DAGGER}": r"\ddag{}",
    "§": r"\S{}",
    "¶": r"\P{}",
    "©": r"\copyright{}",
    "ß": r"\ss{}",
    "æ": r"\ae{}",
    "Æ": r"\AE{}",
    "œ": r"\oe{}",
    "Œ": r"\OE{}",
    "ø": r"\o{}",
    "Ø": r"\O{}",
    "ł": r"\l{}",
    "Ł": r"\L{}",
    "ı": r"\i{}",
    "\N{EN DASH}": r"\textendash{}",
    "\N{EM DASH}": r"\textemdash{}",
    "\N{HYPHEN}": "-",
    "\N{NON-BREAKING HYPHEN}": "-",
    "\N{LEFT SINGLE QUOTATION MARK}": "`",
    "\N{RIGHT SINGLE QUOTATION MARK}": "'",
    "\N{LEFT DOUBLE QUOTATION MARK}": "``",
    "\N{RIGHT DOUBLE QUOTATION MARK}": "''",
    "\N{HORIZONTAL ELLIPSIS}": r"\ldots{}",
    "\N{INFINITY}": r"$\infty$",
    "\N{MINUS SIGN}": "$-$",
    "±": r"$\pm$",
    "×": r"$\times$",
    "÷": r"$\div$",
    "·": r"$\cdot$",
    "°": r"$^\circ$",
    "\N{LESS-THAN OR EQUAL TO}": r"$\le$",
    "\N{GREATER-THAN OR EQUAL TO}": r"$\ge$",
    "\N{NOT EQUAL TO}": r"$\ne$",
    "\N{ALMOST EQUAL TO}": r"$\approx$",
    "\N{ELEMENT OF}": r"$\in$",
    "\N{RIGHTWARDS ARROW}": r"$\to$",
    "\N{LEFTWARDS ARROW}": r"$\leftarrow$",
    "\N{SQUARE ROOT}": r"$\surd$",
    "\N{NABLA}": r"$\nabla$",
    "\N{PARTIAL DIFFERENTIAL}": r"$\partial$",
    "\N{BULLET}": r"$\bullet$",
    "\N{CHECK MARK}": r"$\surd$",
    "\N{MICRO SIGN}": r"$\mu$",
}
ACCENTS = dict(
    zip("\u0300\u0301\u0302\u0303\u0308\u030a\u0327\u030c\u0306\u0304\u0307\u0323\u030b", "`'^~\"rcvu=.dH", strict=True)
)
LATIN_CAPITALS = {"alpha": "A", "beta": "B", "epsilon": "E", "zeta": "Z", "eta": "H", "iota": "I", "kappa": "K"} | {
    "mu": "M", "nu": "N", "omicron": "O", "rho": "P", "tau": "T", "chi": "X"
}  # fmt: skip
FALLBACK_MACRO = r"\fedsimother"
PREAMBLE = (
    "% pdfLaTeX prints code points for characters that its fonts lack. XeLaTeX and LuaLaTeX print them, with a font"
    " that has them (\\setmainfont).",
    r"\def\fedsimold{OT1}\providecommand" + FALLBACK_MACRO + r"[2]{\ifdefined\Umathcode#1\else"
    r"\expandafter\ifx\csname f@encoding\endcsname\fedsimold#2\else"
    r"\ifcsname u8:\detokenize{#1}\endcsname#1\else#2\fi\fi\fi}%",
)
BETWEEN_PUNCTUATION = re.compile(r"(?<=[-,?!'])(?=[-,`'])")
POWER = re.compile(r"(?<![\w.])(-?[\d.]+)e([-+]\d+)(?!\w)")
VARIABLE_WITH_VALUE = re.compile(r"(?<!\w)([A-Za-z]) = ([\d.]+)(?!\w)")  # the value of a variable, such as n = 8
PAGE_COLUMN_POINTS = 234.0  # points of the narrowest common column of two
CELL_PADDING_POINTS = 4.0  # points on either side of a cell
HEADING_LETTER_POINTS = 4.2  # approximate width of a letter in a heading
MIN_HEADING_LETTERS = 8  # A line of a wrapped heading has room for at least this number of letters.
_UNBREAKABLE_EQUALS = "\0"  # stands in for " = " while a heading is wrapped
BRACKET_FONT_SCALE = 0.75  # width of the text in brackets, relative to that of normal text
WIDE_CHARACTERS = set("MWmw@%")
NARROW_CHARACTERS = set("ijlI.,:;!'()[]| ")


def tabular(section: Section) -> list[str]:
    """Return the LaTeX lines of a table, with headings that are wrapped to the width of their cells."""
    head = [_stacked_heading(heading_lines) for heading_lines in _lines_of_each_heading(section)]
    alignments = "l" + "r" * (len(head) - 1)
    top = [r"\begin{tabular}{@{}" + alignments + "@{}}", r"\toprule"]  # `@{}` removes the outer padding.
    if section.spans:
        top += _spanning_headings(section.spans)
    body = [_row([row_name(name), *_cells(cells)]) for name, *cells in section.rows]
    return [*top, _row(head), r"\midrule", *body, r"\bottomrule", r"\end{tabular}"]


def in_small_font(comment: str, lines: Sequence[str]) -> str:
    """Wrap lines of LaTeX in a group with a small font and narrow columns, and put a LaTeX comment above the group.

    Lines may use `FALLBACK_MACRO`, which prints characters that a font may lack. The group then defines this macro.
    """
    comments = [f"% {' '.join(comment.splitlines())}; needs \\usepackage{{booktabs}}"]
    definitions = []
    if any(FALLBACK_MACRO in line for line in lines):
        macro_comment, macro_definition = PREAMBLE
        comments.append(macro_comment)
        definitions.append(macro_definition)
    padding = f"{CELL_PADDING_POINTS:g}pt"
    group_start = r"{\footnotesize\setlength{\tabcolsep}{" + padding + "}%"
    return "\n".join([*comments, group_start, *definitions, *lines, "}"])


def title_line(text: str) -> str:
    """Return a paragraph with the question of the next table. A comment would not reach the PDF."""
    text = text.replace(" <= ", " \N{LESS-THAN OR EQUAL TO} ").replace(" >= ", " \N{GREATER-THAN OR EQUAL TO} ")
    return rf"\par\noindent {escaped(text)}\par\smallskip\noindent"


def row_name(name: str) -> str:
    r"""Return the first cell of a row. It is protected from `\\`, which reads a star or a bracket as its argument."""
    text = escaped(name)
    return f"{{}}{text}" if text[:1] in ("[", "*") else text


def _cells(cells: Sequence[str]) -> list[str]:
    """Return the values of a row. If all are the same text, such as `not reached (3 of 3)`, it appears only once."""
    if len(cells) > 1 and len(set(cells)) == 1 and cells[0][:1].isalpha():
        return [rf"\multicolumn{{{len(cells)}}}{{c}}{{{escaped(cells[0])}}}"]
    return list(map(_value_cell, cells))


def _value_cell(text: str) -> str:
    """Return a cell such as `2 [1, 3]` as LaTeX, with the quartiles in a tiny font."""
    median, has_quartiles, after_bracket = escaped(text).partition(" [")
    code = "--" if median == "-" else median
    if isinstance(text, Bold):
        code = rf"\textbf{{{code}}}"
    if has_quartiles:
        code += r" {\tiny [" + after_bracket + "}"
    # This writes 3.2e-08 as 3.2e-8.
    return POWER.sub(lambda m: f"{m[1]}e{int(m[2])}", code)


def _row(cells: Iterable[str]) -> str:
    return " & ".join(cells) + r" \\"


def heading(text: str, width: float, below: Sequence[str] = ()) -> str:
    """Return the heading of a column that is `width` points wide, with further lines of LaTeX `below` it.

    Several lines are stacked in a small right-aligned table.
    """
    latex_lines = [_heading_line(line) for line in _wrap_to_points(text, width)]
    latex_lines += below
    if len(latex_lines) < 2:
        return "".join(latex_lines)
    return _stack(r"\\{}".join(latex_lines))


def _wrap_to_points(text: str, width: float) -> list[str]:
    """Break a text into lines of about `width` points: after commas if possible, and never inside `n = 8`."""
    letters_per_line = _letters_per_line(text, int(width / HEADING_LETTER_POINTS))
    if len(text) <= letters_per_line:
        return textwrap.wrap(text, letters_per_line, break_long_words=False)
    lines = []
    space_after_comma = r"(?<=,) "
    for part in re.split(space_after_comma, text.replace(" = ", _UNBREAKABLE_EQUALS)):
        lines += textwrap.wrap(part, letters_per_line, break_long_words=False)
    return [line.replace(_UNBREAKABLE_EQUALS, " = ") for line in lines]


def _stacked_heading(lines: Sequence[str]) -> str:
    """Return a heading as one LaTeX cell.

    In a heading of one line, an equation such as `n = 8` is set in math mode. Several lines stay plain text, and are
    stacked in a small right-aligned table.
    """
    if len(lines) == 1:
        return _heading_line(lines[0])
    return _stack(r"\\".join(map(escaped, lines)))


def _lines_of_each_heading(section: Section) -> list[list[str]]:
    """Return the lines of each heading, which is wrapped to about the width of the values below it."""
    if section.rows:
        columns = zip(*section.rows, strict=True)
    else:
        columns = ([""] for _ in section.head)
    headings = []
    for head, cells in zip(section.head, columns, strict=True):
        letters_per_line = _letters_per_line(head, max(map(len, cells)))
        headings.append(textwrap.wrap(head, letters_per_line, break_long_words=False) if head else [""])
    return headings


def _spanning_headings(spans: Sequence[tuple[str, int]]) -> list[str]:
    """Return a row of headings that each span several columns, and a line with the rules below them."""
    column = 2  # LaTeX counts columns from 1, and the first one has the names.
    rules = []
    for _, n_columns in spans:
        last_column = column + n_columns - 1
        rules.append(rf"\cmidrule(lr){{{column}-{last_column}}}")  # such as \cmidrule(lr){2-4}
        column += n_columns
    # The span ("bytes", 3) gives \multicolumn{3}{c}{bytes}.
    headings = [rf"\multicolumn{{{n_columns}}}{{c}}{{{escaped(text)}}}" for text, n_columns in spans]
    return [_row(["", *headings]), "".join(rules)]


def _letters_per_line(text: str, column_letters: int) -> int:
    """Return the length of a heading's lines: that of its column, but enough for its longest word."""
    longest_word = max(map(len, text.split()), default=0)
    return max(column_letters, longest_word, MIN_HEADING_LETTERS)


def _heading_line(line: str) -> str:
    """Return a line of a heading as LaTeX, with an equation such as `n = 8` in math mode."""
    return VARIABLE_WITH_VALUE.sub(r"$\1 = \2$", escaped(line))


def _stack(rows: str) -> str:
    """Return a small right-aligned table with these rows, for use in a cell."""
    return r"\begin{tabular}[b]{@{}r@{}}" + rows + r"\end{tabular}"


def fit_to_page_column(section: Section) -> Section:
    """Shorten the cells of a table until it fits into the width of a text column of a paper, if possible.

    First, dashes replace texts such as `not reached`. If that is not enough, the quartiles are dropped from cells such
    as `2 [1, 3]`.
    """
    if width_of(section) > PAGE_COLUMN_POINTS:
        section = with_dashes_for_words(section)
    if width_of(section) > PAGE_COLUMN_POINTS:
        rows = [[name, *(type(cell)(cell.partition(" [")[0]) for cell in cells)] for name, *cells in section.rows]
        section = replace(section, rows=rows)
    return section


def with_dashes_for_words(section: Section) -> Section:
    """Return a table with a dash in place of words such as `not reached (3 of 3)`."""
    rows = [[name, *("-" if cell[:1].isalpha() else cell for cell in cells)] for name, *cells in section.rows]
    return replace(section, rows=rows)


def width_of(section: Section) -> float:
    """Estimate the width of a table in points, for a font size of 8 points."""
    widest_heading_lines = [max(lines, key=width_in_points, default="") for lines in _lines_of_each_heading(section)]
    columns = zip(widest_heading_lines, *section.rows, strict=True)
    text_width = sum(max(map(width_in_points, column)) for column in columns)
    n_gaps = len(section.head) - 1
    return text_width + 2 * CELL_PADDING_POINTS * n_gaps


def width_in_points(text: str) -> float:
    """Estimate the width of a cell. Text in brackets has a smaller font."""
    value, bracket, rest = text.partition(" [")
    return sum(map(_letter_points, value)) + BRACKET_FONT_SCALE * sum(map(_letter_points, bracket + rest))


def _letter_points(letter: str) -> float:
    """Estimate the width of a character in points, for a font size of 8 points."""
    if letter in WIDE_CHARACTERS:
        return 7.0
    if letter in NARROW_CHARACTERS:
        return 2.5
    return 5.8 if letter.isupper() else 4.0


def escaped(text: str) -> str:
    """Return LaTeX code that prints a text literally in text mode. Line breaks become spaces."""
    text = unicodedata.normalize("NFC", " ".join(text.split()))
    text = "".join(c if c.isascii() and c not in SPECIAL else _escaped_character(c) for c in text)
    # TeX would join each of these pairs into one character (a ligature), such as two hyphens into a dash.
    if any(pair in text for pair in ("--", ",,", "?`", "!`")):
        # Empty braces keep adjacent marks apart: `a--b` becomes `a-{}-b`.
        return BETWEEN_PUNCTUATION.sub("{}", text)
    return text


def _escaped_character(c: str) -> str:
    """Return LaTeX code for a special or non-ASCII character."""
    if c in SPECIAL:
        return SPECIAL[c]
    if c in SYMBOLS:
        return SYMBOLS[c]
    base, *marks = unicodedata.normalize("NFD", c)  # This splits a letter from its accents.
    if base.isascii() and len(marks) == 1 and marks[0] in ACCENTS:
        return "\\" + ACCENTS[marks[0]] + "{" + base + "}"  # such as \'{e}
    if greek_name := re.fullmatch(r"GREEK (SMALL|CAPITAL) LETTER (FINAL )?(\w+)", unicodedata.name(c, "")):
        case, final, letter = greek_name.groups()
        latex_name = letter.lower().replace("lamda", "lambda")  # Unicode spells lambda without its b.
        return _greek(latex_name, capital=case == "CAPITAL", final=bool(final))
    if unicodedata.category(c) in ("Cf", "Mn"):  # invisible, or a second accent
        return ""
    return _uncommon_character(c)


def _uncommon_character(c: str) -> str:
    """Return LaTeX code for a character without a command of its own: a raised or lowered one, or a fallback."""
    decomposed = unicodedata.normalize("NFKD", c).replace("\N{FRACTION SLASH}", "/")
    ascii_text = decomposed.encode("ascii", "ignore").decode()
    form = unicodedata.decomposition(c).partition(" ")[0]  # A raised 2 has the decomposition "<super> 0032".
    if ascii_text and form in ("<super>", "<sub>"):
        mark = "^" if form == "<super>" else "_"
        return f"${mark}{{{ascii_text}}}$"
    code_point = r"{\tiny " + f"{ord(c):X}" + "}"
    fallback = escaped(ascii_text) if ascii_text.strip() else code_point
    # The macro prints its first argument if the engine supports the character, and otherwise its second one.
    return FALLBACK_MACRO + "{" + c + "}{" + fallback + "}"


def _greek(name: str, capital: bool, final: bool) -> str:
    """Return LaTeX code for a Greek letter. `final` selects the form at the end of a word, as in the final sigma."""
    if capital:
        if name not in LATIN_CAPITALS:
            return f"$\\{name.capitalize()}$"
        return f"$\\mathrm{{{LATIN_CAPITALS[name]}}}$"
    if name == "omicron":
        return "$o$"
    prefix = "var" if final else ""
    return rf"$\{prefix}{name}$"
