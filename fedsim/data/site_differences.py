"""Notes on nodes whose tables seem to have other units or codes than the others. Nothing is recoded.

Unequal nodes are normal. So a node only gets a note if the others agree with each other, and if it differs in a way
that another population rarely explains: other shares of the classes, a shifted mean and rare features get none.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedsim.data.notes import Note
from fedsim.data.records import Data
from fedsim.data.sparse_features import is_sparse
from fedsim.errors import few

MOST_FEATURES = 1000  # Wider data are counts of words or pixels, whose columns have no units of their own.
NUMBERS_AT_ONCE = 1 << 16
FEWEST_VALUES = 10  # that give a column a size at a node
UNIT_FACTOR = 8  # It is below 10, so that millimetres for centimetres count.
SENTINELS = [sign * (10**digits - 1) for digits in range(2, 8) for sign in (-1, 1)]
ADVICE_ON_NUMBERS = "Check its units, and its code for missing values"

Title = Callable[[int], str]


class _Summary(NamedTuple):
    """A column at each node, `[n]` each. Zeros have no units, so only `n_filled` includes them.

    Attributes:
        size: the mean magnitude without the largest one, which may be an outlier.
    """

    n_filled: NDArray[Any]
    n_set: NDArray[Any]
    size: NDArray[Any]
    low: NDArray[Any]
    high: NDArray[Any]


def notes_on_sites(data: Data) -> list[str]:
    """Compare the joined records of all nodes, whose missing cells are still 0. All ranks call this together."""
    holding = data.holding
    assert holding is not None
    is_narrow = data.features.shape[1] <= MOST_FEATURES
    inputs = (data.preparation.columns or dict.fromkeys(data.feature_names)) if is_narrow else {}

    def summarise(records: slice) -> NDArray[np.float32]:
        labels = data.labels[records]
        if data.classes:
            of_label = np.zeros((len(_Summary._fields), len(data.classes)), np.float32)
            of_label[1] = np.bincount(labels, minlength=len(data.classes))
        else:
            of_label = _summary_of(labels[:, None])
        if not inputs:
            return of_label
        of_features = _summary_of(data.features[records])
        for gap in data.gaps:
            of_features[0, gap.features] -= np.ptp(gap.records.searchsorted([records.start, records.stop]))
        return np.hstack([of_features, of_label])

    summaries = np.stack(holding.of_all(map(summarise, data.node_ranges().values())), axis=1)
    findings: dict[str, dict[str, Note]] = {}
    end = 0
    for name, levels in [*inputs.items(), (data.label or "label", data.classes or None)]:
        begin, end = end, end + (1 if levels is None else len(levels))
        if levels is None:
            column = _Summary(*summaries[:, :, begin].astype(np.float64))
            checks = (check(name, column, holding.title) for check in (_sentinel, _other_unit, _only_zeros))
            note = next(filter(None, checks), None)
        else:
            note = _other_codes(name, levels, summaries[1, :, begin:end], holding.title)
        if note:
            findings.setdefault(note.kind, {})[name] = note

    # A node that has scaled all its columns gets one note.
    notes: list[str] = []
    for by_column in findings.values():
        first, *others = by_column
        more = f". Also check its {few(map(repr, others))}" if others else ""
        notes.append(Note(by_column[first] + more, by_column[first].discreet + more))
    return notes


def _summary_of(features: Any) -> NDArray[np.float32]:
    """Return the fields of `_Summary` for the features of one node, `[5, d]`."""
    n_records, d = features.shape
    count, total = np.zeros(d), np.zeros(d)
    low, high = np.full(d, np.inf), np.full(d, -np.inf)
    step = 1 + NUMBERS_AT_ONCE // d
    for begin in range(0, n_records, step):
        block = features[begin : begin + step]
        block = block.toarray() if is_sparse(block) else block
        is_set = block != 0
        count += is_set.sum(axis=0)
        total += np.abs(block).sum(axis=0, dtype=np.float64)
        low = np.minimum(low, np.where(is_set, block, np.inf).min(axis=0))
        high = np.maximum(high, np.where(is_set, block, -np.inf).max(axis=0))
    size = (total - np.maximum(-low, high).clip(0)) / np.maximum(count - 1, 1)
    largest = np.finfo(np.float32).max
    return np.array([np.full(d, n_records), count, size, low, high]).clip(-largest, largest).astype(np.float32)


def _sentinel(name: str, column: _Summary, title: Title) -> Note | None:
    """Find a value such as -999 far outside of the values of all nodes that lack one."""
    is_clean = ~np.isin(column.low, SENTINELS) & ~np.isin(column.high, SENTINELS) & (column.n_set > 0)
    if column.n_set[is_clean].sum() < FEWEST_VALUES:
        return None
    low, high = column.low[is_clean].min(), column.high[is_clean].max()
    for extreme, opposite in ((column.low, column.high), (column.high, column.low)):
        # A shifted node has both of its extremes outside.
        is_far, is_shifted = (np.abs(one - (low + high) / 2) > 1.5 * (high - low) for one in (extreme, opposite))
        is_empty = (extreme == opposite) & (column.low != column.high)[is_clean].any()
        if len(odd := np.flatnonzero(np.isin(extreme, SENTINELS) & is_far & (is_empty | ~is_shifted))):
            fact = f"has the value {extreme[odd[0]]:.0f}, but lies in [{low:.4g}, {high:.4g}] at other nodes"
            return _note(name, odd, title, fact, "If that value marks missing cells, empty them")
    return None


def _other_unit(name: str, column: _Summary, title: Title) -> Note | None:
    """Find nodes at which both the size and the spread are far from those of all others."""
    nodes = np.flatnonzero((column.n_set >= FEWEST_VALUES) & (column.high > column.low) & (column.size > 0))
    if len(nodes) < 2:
        return None
    nodes = nodes[column.size[nodes].argsort(kind="stable")]
    sizes, spreads = column.size[nodes], (column.high - column.low)[nodes]
    cut = 1 + int((sizes[1:] / sizes[:-1]).argmax())
    small, large = slice(cut), slice(cut, None)
    usual, odd = (small, large) if 2 * cut >= len(nodes) else (large, small)
    # Populations of very different sizes, such as countries, also differ among the usual nodes.
    factor = np.median(sizes[large]) / np.median(sizes[small])
    is_apart = sizes[cut] / sizes[cut - 1] > UNIT_FACTOR / 2 * sizes[usual][-1] / sizes[usual][0]
    if factor < UNIT_FACTOR or not is_apart or np.median(spreads[large]) < UNIT_FACTOR / 2 * np.median(spreads[small]):
        return None
    rival = title(nodes[usual][0]) if len(nodes) == 2 else "the other nodes"
    fact = f"has the mean size {np.median(sizes[odd]):.3g}, but {np.median(sizes[usual]):.3g} at {rival}"
    return _note(name, np.sort(nodes[odd]), title, fact, ADVICE_ON_NUMBERS)


def _only_zeros(name: str, column: _Summary, title: Title) -> Note | None:
    """Find nodes with nothing but zeros in a measurement that is rarely 0 elsewhere."""
    odd = np.flatnonzero((column.n_set == 0) & (column.n_filled >= FEWEST_VALUES))
    is_measured = (column.n_set >= FEWEST_VALUES) & (column.high > column.low)
    if not 0 < len(odd) < is_measured.sum():
        return None
    shares = column.n_set[column.n_set > 0] / column.n_filled[column.n_set > 0]
    if np.median(shares) < 0.98 or shares.min() < 0.5:
        return None
    return _note(name, odd, title, "is always 0, which it rarely is at other nodes", ADVICE_ON_NUMBERS)


def _other_codes(name: str, levels: Sequence[str], counts: NDArray[Any], title: Title) -> Note | None:
    """Find nodes that have their own values in place of one that most nodes have in similar shares."""
    totals = counts.sum(axis=1)
    shares = counts / np.maximum(totals, 1)[:, None]
    occurs = counts > 0
    is_common = 2 * occurs.sum(axis=0) > len(counts)
    is_usual = occurs[:, is_common].all(axis=1) & (shares[:, is_common].sum(axis=1) > 0.9)
    if is_common.sum() < 2 or 2 * is_usual.sum() <= len(counts):
        return None
    usual_shares = shares[is_usual].mean(axis=0)
    is_steady = np.quantile(shares[is_usual], 0.1, axis=0) > usual_shares / 2
    is_expected = is_steady & (totals[:, None] * usual_shares >= FEWEST_VALUES / 2)
    is_replaced = (is_expected & ~occurs).any(axis=1) & occurs[:, usual_shares == 0].any(axis=1)
    # A node with a single value, such as its town, shows no list of codes.
    odd = np.flatnonzero(is_replaced & (occurs.sum(axis=1) > 1))
    if not len(odd):
        return None
    own, common = (
        few((repr(levels[k]) for k in np.flatnonzero(mask).tolist()), 5) for mask in (occurs[odd[0]], is_common)
    )
    return _note(name, odd, title, f"has {own}, but {common} at most nodes", "If these mean the same, write them alike")


def _note(name: str, nodes: NDArray[np.intp], title: Title, fact: str, advice: str) -> Note:
    sites = few(map(title, nodes), 4)
    subject = f"data: {sites}: column {name!r}"
    discreet = f"{subject} differs from that of other nodes. Check its units and its codes"
    return Note(f"{subject} {fact}. {advice}", discreet, kind=sites + advice)


def notes_on_indices(has_zero: NDArray[np.bool_], widths: NDArray[np.int64], title: Title) -> list[str]:
    """Return a note if the LIBSVM files with the index 0 end just one index before those without it."""
    if has_zero.all() or not has_zero.any() or widths[has_zero].max() + 1 != widths.max():
        return []
    from_0, from_1 = (few(map(title, np.flatnonzero(mask).tolist()), 3) for mask in (has_zero, ~has_zero))
    return [
        f"data: the indices seem to start at 0 for {from_0}, but at 1 for {from_1}, which would shift their features."
        " Save all files alike"
    ]
