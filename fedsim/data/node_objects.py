"""The data of `Network(clients=function)`. A process only calls the function for its own nodes."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from fedsim.data import hugging_face, like_training
from fedsim.data.batches import LABELS
from fedsim.data.draws import generator
from fedsim.data.holding import Holding, placement_for
from fedsim.data.in_memory import task_of_column
from fedsim.data.missing import FILLING, filled, with_fills_for_new_rows, with_marks, with_matching_gaps
from fedsim.data.names_of_parts import inputs_of, names_only, refuse_other_names, with_column_names
from fedsim.data.node_partition import OWN_SETS, HeldLists
from fedsim.data.node_tables import encode_tables, joined
from fedsim.data.notes import under
from fedsim.data.readers.arrow import category_columns, frame_columns
from fedsim.data.reading import is_pair
from fedsim.data.records import Data
from fedsim.data.splits import SPLITS, joined_client_data, splits_of
from fedsim.data.table import checked
from fedsim.errors import InputError, own_line
from fedsim.system.generators import seeded

NAME = "own data"
Splits = Mapping[str, Any]


def call_for_nodes(function: Callable[[Any], Any], n: int, seed: int) -> tuple[Holding, list[Splits]]:
    """Return the held nodes, and the splits of each. The function gets names, or integers if all names are such."""
    holding = placement_for(n).hold()
    are_integers = all(name.isdecimal() and name == str(int(name)) for name in holding.names)

    def call(node: int) -> Splits:
        name = holding.names[node]
        try:
            # A random split in the function must not depend on the nodes that this process has loaded before.
            with seeded(int(generator(seed, "clients", node).integers(2**32))):
                records = function(int(name) if are_integers else name)
        except Exception as error:
            raise InputError(f"the function raises {type(error).__name__}: {error} ({own_line(error)})") from error
        return splits_of(records, "Network.clients")

    clients = list(holding.each(call, holding.nodes))
    holding.refuse_differences([" and ".join(filter(splits.__contains__, SPLITS)) for splits in clients])
    return holding, clients


def data_of_nodes(
    holding: Holding, clients: Sequence[Splits], common: Splits, keeps_records: bool, **options: Any
) -> Data:
    """Do the same as `joined_client_data` for the held nodes, with the features and classes of all nodes."""
    forms = [_form_of(splits["train"], keeps_records, options) for splits in clients]
    holding.refuse_differences(forms)
    if forms[0] == "a table":
        return _of_tables(holding, clients, common, **options)

    def by_title(splits_by_name: Mapping[str, Splits]) -> dict[str, Any]:
        titled = {
            f"client {name} ({key})": splits[key]
            for key in SPLITS
            for name, splits in splits_by_name.items()
            if key in splits
        }
        return titled | dict(common)

    held = {holding.names[node]: splits for node, splits in zip(holding.nodes, clients, strict=True)}
    names = holding.of_all({key: names_only(part) for key, part in splits.items()} for splits in clients)
    names_of_all = by_title(dict(zip(holding.names, names, strict=True)))
    refuse_other_names(names_of_all)
    # Hugging Face Datasets would be renumbered among the nodes of one rank only.
    class_names = [hugging_face.class_names(splits.values(), options["label"]) for splits in clients]
    holding.refuse_differences([f"the class names {list(names)}" for names in class_names])

    if not keeps_records:
        options["holding"] = holding
    data, training = joined_client_data(held, common, keeps_records, **options)
    data = with_column_names(data, inputs_of(names_of_all.values()))  # All ranks must record the same names.
    inputs = getattr(data.features, "names", None) or data.features.shape[1:]
    holding.refuse_differences([f"inputs {list(inputs)} and labels {list(data.labels.shape[1:])}"] * len(clients))

    notes = holding.gather(data.notes)
    own_sets = {
        name: HeldLists(holding, lists, [part - part[0] for part in lists])
        for name in OWN_SETS.values()
        if (lists := getattr(data, name))
    }
    return replace(
        data.with_nodes(holding, [*map(len, training)]),  # The nodes' held-out records follow, without `owners`.
        notes=tuple(dict.fromkeys(note for of_rank in notes for note in of_rank)),
        **own_sets,
    )


def _form_of(records: Any, keeps_records: bool, options: Mapping[str, Any]) -> str:
    """Describe what all nodes must have in common. Joined arrays of two types would get a type by their rank."""
    if hasattr(records, "iloc"):
        return "a table"
    if not keeps_records and hugging_face.is_table(records, options["label"], options["accepted"], ()):
        return "a table"
    if not is_pair(records):
        return "a Dataset"
    types = [str(getattr(array, "dtype", type(array).__name__)) for array in records]
    return "arrays of " + " and ".join("text" if name.startswith("<U") else name for name in types)


def _of_tables(holding: Holding, clients: Sequence[Splits], common: Splits, label: Any, missing: Any, **_: Any) -> Data:
    """Return the records of frames. As with files, the training records alone decide categories and classes."""

    def columns_of(table: Any) -> Any:
        frame = hugging_face.frame(table, ()) if hugging_face.is_dataset(table) else table
        if not hasattr(frame, "iloc"):
            raise InputError("Network: the clients have frames. Give frames for test and validation, too")
        return frame_columns(frame)

    tables = list(holding.each(columns_of, (splits["train"] for splits in clients)))
    if label is None and hugging_face.is_dataset(clients[0]["train"]):
        label = next(filter(tables[0].__contains__, LABELS), None)
    if label is None:
        raise InputError("Network: a pandas frame needs label, the name of the column to predict")

    # Three distinct floats show a regression.
    labels = [table.get(label, np.empty(0, object)) for table in tables]  # `encode_tables` reports an unknown label.
    examples = holding.of_all(np.unique(cells)[:3] if cells.dtype.kind in "fiu" else cells[:0] for cells in labels)
    task = task_of_column(np.concatenate(examples))
    of_nodes = holding.of_all(category_columns(splits["train"]) for splits in clients)
    codes = [*{str(key): None for keys in of_nodes for key in keys if key != label}] or None
    data, template = encode_tables(holding, tables, label, NAME, task=task, missing=missing, categorical=codes)

    def encode(table: Any) -> Data:
        return like_training.table(columns_of(table), template, NAME, (), missing)

    for split, key in (("test", "held_out"), ("validation", "validation")):
        if split in common and split in clients[0]:
            raise InputError(f"Network.{split}: the clients' frames have such a split already. Remove one of them")
        if split in common:
            try:
                records = encode(common[split])
            except InputError as error:
                raise InputError(f"Network.{split}: {error}") from None
        elif split in clients[0]:
            parts = list(holding.each(encode, (splits[split] for splits in clients)))
            records = joined(holding, parts, [*map(len, parts)])
        else:
            continue
        notes = [under(split, note) for note in records.notes]
        data = replace(data, notes=(*data.notes, *notes), **{key: records})

    if task == "classification":
        data = data.map_sets(lambda records: replace(records, label_values=template.columns[label]))
    data = checked(filled(with_matching_gaps(data)), constant="keep")
    if missing in FILLING:
        data = with_marks(with_fills_for_new_rows(data), missing)
    return replace(data, refill=lambda training, _: filled(data, training)) if data.gaps else data
