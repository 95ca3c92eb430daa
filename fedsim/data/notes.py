"""Notes on records, which have a second wording for private runs, and can be added up over the nodes."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Literal

from fedsim.errors import InputError

Doubt = Literal["total_row", "mixed_column", "trained_tests"]


class Note(str):
    """A note that quotes values, means or counts of cells. Any other note on records is a plain text.

    Attributes:
        discreet: the wording for private runs, which only names sites and columns.
        kind: equal for the notes of different nodes that report the same thing. The default is `discreet`.
        amount: the number of affected records or cells, or 0.
        share: their share at the node, by which the worst node is found.
        doubt: the entry of `data.allow` without which the note is an error, or an empty text.
    """

    discreet: str
    kind: str
    amount: int
    share: float
    doubt: str

    def __new__(
        cls, text: str, discreet: str = "", kind: str = "", amount: int = 0, share: float = 0.0, doubt: str = ""
    ) -> Note:
        note = super().__new__(cls, text)
        note.discreet = discreet or text
        note.kind = kind or note.discreet
        note.amount = amount
        note.share = share
        note.doubt = doubt
        return note

    @classmethod
    def of(cls, text: str) -> Note:
        return text if isinstance(text, Note) else cls(text)


def under(subject: str, text: str) -> Note:
    """Return a note with another subject than `data`, such as a key or a node."""
    note = Note.of(text)
    full, discreet = (f"{subject}: {wording.removeprefix('data: ')}" for wording in (note, note.discreet))
    return Note(full, discreet, note.kind, note.amount, note.share, note.doubt)


def of_worst_node(notes: Mapping[str, Note]) -> Note:
    """Return one note for several of the same kind, which are given by the titles of their nodes."""
    title = max(notes, key=lambda title: notes[title].share)
    worst = under(f"data: {title}", notes[title])
    if len(notes) == 1:
        return worst
    others = f"This is the {'worst share' if worst.share else 'first'} of {len(notes)} such nodes"
    total = f", which have {sum(note.amount for note in notes.values())} in all" if worst.amount else ""
    return Note(f"{worst}. {others}{total}", f"{worst.discreet}. {others}", doubt=worst.doubt)


def refuse_doubts(notes: Iterable[str], allowed: Collection[str]) -> None:
    """Raise the first note that has a doubt as an InputError, unless the user has allowed it."""
    for note in map(Note.of, notes):
        if note.doubt and note.doubt not in allowed:
            raise InputError(
                f"{note}. To use the data as they are, set data.allow: [{', '.join([*allowed, note.doubt])}]"
            )
