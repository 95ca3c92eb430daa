"""A table as text, before it is written as Markdown, HTML or LaTeX."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True)
class Section:
    """A table as text.

    Attributes:
        title: the title, which is empty for the first table.
        head: the heading of each column.
        rows: the cells of each row.
        spans: pairs of a common heading and the number of columns below it.
    """

    title: str
    head: list[str]
    rows: list[list[str]]
    spans: tuple[tuple[str, int], ...] = ()

    @property
    def flat_headings(self) -> list[str]:
        """The headings in a single line. A column "n = 8" below the common heading "bytes" gets "bytes, n = 8"."""
        if not self.spans:
            return self.head
        # The first column has the names of the rows, and no common heading.
        first_heading, *own_headings = self.head
        common_headings = [text for text, n_columns in self.spans for _ in range(n_columns)]
        combined = [f"{common}, {own}" for common, own in zip(common_headings, own_headings, strict=True)]
        return [first_heading, *combined]


def split_columns(widths: Sequence[int], room: int) -> list[list[int]]:
    """Return the columns of each part of a table that is too wide. Every part begins with column 0."""
    parts = [[0]]
    for column in range(1, len(widths)):
        width = sum(widths[earlier] for earlier in parts[-1]) + widths[column]
        if len(parts[-1]) > 1 and width > room:
            parts.append([0])
        parts[-1].append(column)
    return parts
