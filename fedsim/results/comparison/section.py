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
    def heads(self) -> list[str]:
        """The headings, combined with the common headings above them."""
        if not self.spans:
            return self.head
        above = [text for text, width in self.spans for _ in range(width)]
        return [self.head[0], *(f"{text}, {head}" for text, head in zip(above, self.head[1:], strict=True))]


def split_columns(widths: Sequence[int], room: int) -> list[list[int]]:
    """Return the columns of each part of a table that is too wide. Every part begins with column 0."""
    parts = [[0]]
    for column in range(1, len(widths)):
        width = sum(widths[earlier] for earlier in parts[-1]) + widths[column]
        if len(parts[-1]) > 1 and width > room:
            parts.append([0])
        parts[-1].append(column)
    return parts
