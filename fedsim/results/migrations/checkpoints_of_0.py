"""Converts the checkpoints of the versions 0.1.0 to 0.14.0. Their arrays show the kind of run, and its age."""

from __future__ import annotations

from typing import Any

import numpy as np

Arrays = dict[str, Any]

# Asynchronous runs stored their counts in this order. The first versions had fewer.
_COUNTS = """gradients dual_gradients samples communications messages bytes bytes_up bytes_down exchanges queries
    failures hessian_products forwards"""
# Up to 0.3.0, all other arrays of an asynchronous server were fields of its state.
_OF_SERVER_RUNNER = {"trainings", "begun", "events", "idle", "clients", "given", "made", "numbers", "times", "counts"}


def checkpoint(arrays: Arrays) -> Arrays:
    if "mailboxes" in arrays:
        return _of_mailboxes(arrays)
    if "begun" in arrays:
        return _of_server(arrays)
    if "numbers" in arrays:
        return _of_gossip(arrays)
    return _of_rounds(arrays)


def _of_rounds(arrays: Arrays) -> Arrays:
    if "cluster.now" not in arrays:
        return arrays
    n = arrays["cluster.now"].shape[0]
    # There were no networks of sites, and no sums that are sent while the nodes compute.
    missing = {"free": np.zeros(0), "known": np.array(0.0), "arrival": np.zeros(n), "ahead": np.zeros(n, np.int64)}
    return {f"cluster.{name}": array for name, array in missing.items()} | arrays


def _of_gossip(arrays: Arrays) -> Arrays:
    n_events, *counts = arrays.pop("numbers").tolist()
    missing = {"events": np.array(n_events), "stop.reached": np.array(""), **_named(counts)}
    if "clock.size" in arrays:  # On a cluster, none of the stored events needs these arrays.
        missing |= {f"clock.{name}": np.zeros(1) for name in ("free", "receiver", "last_byte")}
    if "trace_parts" in arrays:  # a live run
        missing["gradient_weights"] = np.zeros(0)
        missing["exchanges_by_edge"] = np.zeros(arrays["edge_next"].shape, np.int64)
        missing["stretch"] = np.array(1.0)
    return missing | arrays


def _of_server(arrays: Arrays) -> Arrays:
    if "tensor.x" not in arrays:
        for name in [name for name in arrays if name not in _OF_SERVER_RUNNER and "." not in name]:
            prefix = "number" if arrays[name].shape == (1,) else "tensor"
            arrays[f"{prefix}.{name}"] = arrays.pop(name)
    # There were no networks of sites, and no events of first bytes.
    missing = {"free": np.zeros(0), "uploads": np.zeros((arrays["begun"].shape[0], 2)), "stop.reached": np.array("")}
    counts = _named(arrays.pop("counts").tolist())
    return missing | counts | arrays


def _of_mailboxes(arrays: Arrays) -> Arrays:
    from fedsim.formats.npz import as_array
    from fedsim.system.encoding import packed, unpacked

    content = unpacked(as_array(arrays["mailboxes"]))
    _, n_sent_by_arc, _ = content["arcs"] or ((), (), ())
    content.setdefault("held_until", [0.0] * len(n_sent_by_arc))
    return {"stop.reached": np.array("")} | arrays | {"mailboxes": packed(content)}


def _named(counts: list[int]) -> Arrays:
    return {f"count.{name}": np.array(count) for name, count in zip(_COUNTS.split(), counts, strict=False)}
