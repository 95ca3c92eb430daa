"""Encodes numbers, text, tensors and containers of these as JSON. Unlike pickle, reading them runs no code."""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from collections import Counter, OrderedDict, deque
from collections.abc import Iterator, Mapping
from itertools import chain
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.errors import InputError
from fedsim.system.attributes import REMOVED
from fedsim.system.tensor_bytes import tensor_bytes

SEQUENCES: dict[str, Any] = {kind.__name__: kind for kind in (list, tuple, set, frozenset, torch.Size)}
MAPPINGS: dict[str, Any] = {kind.__name__: kind for kind in (dict, OrderedDict, Counter)}


def saved_value(name: str, value: Any) -> dict[str, NDArray]:
    """Return the checkpoint entry "python.NAME" for a field of a state, which keeps the value's type.

    A value without an encoding must not end a run that may never be resumed. It gets the entry "unsaved.NAME" with the
    name of the unknown type, which `restored_value` reports.
    """
    try:
        return {f"python.{name}": as_bytes(value)}
    except TypeError as error:
        return {f"unsaved.{name}": as_bytes(str(error))}


def has_saved_value(saved: Mapping[str, NDArray], name: str) -> bool:
    """Return whether a checkpoint has an entry of `saved_value` for this field."""
    return f"python.{name}" in saved or f"unsaved.{name}" in saved


def restored_value(saved: Mapping[str, NDArray], name: str, state_class: type) -> Any:
    """Return the value that `saved_value` has stored for a field of `state_class`.

    Raises:
        InputError: the value had no encoding.
    """
    if f"unsaved.{name}" in saved:
        unknown_type = from_bytes(saved[f"unsaved.{name}"])
        raise InputError(
            f"{state_class.__name__}.{name}: a checkpoint cannot store a {unknown_type}, so this run"
            " cannot continue. Use numbers, text, tensors or containers of these, and start the run again"
        )
    return from_bytes(saved[f"python.{name}"])


def as_bytes(value: Any) -> NDArray[np.uint8]:
    """Return a value as an array for a checkpoint.

    Raises:
        TypeError: the value has no encoding.
    """
    text = json.dumps(encoded(value, paths={}))
    return np.frombuffer(text.encode(), np.uint8).copy()


def from_bytes(array: NDArray[np.uint8]) -> Any:
    """Return the value that `as_bytes` has encoded."""
    return decoded(json.loads(array.tobytes()), objects={})


def packed(value: Any) -> NDArray[np.uint8]:
    """Return a value with large tensors as an array: a line of JSON, and then the bytes of each tensor.

    A tensor that occurs in several places is stored once, and `unpacked` shares it among these places again.
    """
    tensors = {id(tensor): tensor for tensor in _tensors_in(value)}
    kinds = [(str(t.dtype).removeprefix("torch."), t.shape, t.device.type, t.nbytes) for t in tensors.values()]
    paths = {identity: str(k) for k, identity in enumerate(tensors)}
    line = json.dumps([kinds, encoded(value, paths)]) + "\n"
    return np.concatenate([np.frombuffer(line.encode(), np.uint8), *map(tensor_bytes, tensors.values())])


def unpacked(array: NDArray[np.uint8]) -> Any:
    """Return the value that `packed` has stored."""
    offset = int(np.argmax(array == ord("\n"))) + 1
    kinds, data = json.loads(array[:offset].tobytes())
    tensors = {}
    for k, (dtype, shape, device, size) in enumerate(kinds):
        tensors[str(k)] = _tensor_of_bytes(array[offset : offset + size].data, shape, getattr(torch, dtype)).to(device)
        offset += size
    return decoded(data, tensors)


def _tensors_in(value: Any) -> Iterator[torch.Tensor]:
    if isinstance(value, torch.Tensor):
        yield value
    elif isinstance(value, Mapping):
        yield from _tensors_in(list(value.values()))
    elif isinstance(value, list | tuple | deque):
        for item in value:
            yield from _tensors_in(item)


def encoded(value: Any, paths: dict[int, str]) -> Any:
    """Return a value as JSON data: itself if JSON has its type, and otherwise a list that begins with a tag.

    Args:
        paths: the attribute paths of objects that a network had at the start, by their `id`. The reader has these
            objects too, so only the path is stored.

    Raises:
        TypeError: the value has no encoding.
    """
    if value is None or type(value) in (bool, int, float, str):
        return value
    if value is REMOVED:  # the marker of a deleted attribute
        return ["removed"]
    if id(value) in paths:
        return ["known", paths[id(value)]]
    if isinstance(value, torch.Tensor) and not value.requires_grad and value.layout == torch.strided:
        return _encoded_tensor(value)
    if isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biufcU":  # numbers or text
        return _encoded_array(value)
    return _encoded_container(value, paths)


def _encoded_array(value: NDArray | np.generic) -> list[Any]:
    """Return a NumPy array or scalar as JSON data: a tag, its bytes, its type, its shape and whether it is an array."""
    text = b64encode(value.tobytes()).decode()
    is_array = type(value) is np.ndarray
    return ["array", text, value.dtype.str, value.shape, is_array]


def _encoded_tensor(tensor: torch.Tensor) -> list[Any]:
    """Return a tensor as JSON data: a tag, its bytes in base 64, its type, its shape and the kind of its device."""
    text = b64encode(tensor_bytes(tensor).data).decode()
    return ["tensor", text, str(tensor.dtype).removeprefix("torch."), tensor.shape, tensor.device.type]


def _encoded_container(value: Any, paths: dict[int, str]) -> Any:
    """Return a container as a list that starts with the name of its type.

    For example, `(1, 2)` becomes `["tuple", 1, 2]`, and `{"a": 1}` becomes `["dict", "a", 1]`. A deque becomes
    `["deque", items, maxlen]`, and a namespace `["namespace", attributes]`. `paths` maps the ids of known objects to
    the paths that are stored in their place.
    """
    container_type = type(value)
    if container_type is SimpleNamespace:
        return ["namespace", encoded(vars(value), paths)]
    if container_type is deque:
        return ["deque", encoded(list(value), paths), value.maxlen]
    if container_type in SEQUENCES.values():
        return [container_type.__name__, *(encoded(item, paths) for item in value)]
    if container_type in MAPPINGS.values():
        keys_and_values = chain.from_iterable(value.items())
        return [container_type.__name__, *(encoded(item, paths) for item in keys_and_values)]
    raise TypeError(container_type.__name__)


def _tensor_of_bytes(raw: bytes | memoryview, shape: list[int], dtype: torch.dtype) -> torch.Tensor:
    """Return a new tensor of this shape and type whose memory holds the bytes `raw`."""
    tensor = torch.empty(shape, dtype=dtype)
    flat = tensor.view(-1)
    # This shows the tensor's own memory as bytes, so writing to it fills the tensor.
    bytes_of_tensor = flat.view(torch.uint8)
    bytes_of_tensor.copy_(torch.tensor(np.frombuffer(raw, np.uint8)))
    return tensor


def decoded(data: Any, objects: dict[str, Any]) -> Any:
    """Return the value that `encoded` has encoded. `objects` has the objects that were stored as paths, by path."""
    match data:
        case ["removed"]:
            return REMOVED
        case ["known", path]:
            return objects[path]
        case ["tensor", text, dtype, shape, device]:
            return _tensor_of_bytes(b64decode(text), shape, getattr(torch, dtype)).to(device)
        case ["array", text, dtype, shape, is_array]:
            array = np.frombuffer(b64decode(text), dtype).reshape(shape).copy()
            return array if is_array else array[()]  # The empty index extracts a NumPy scalar.
        case ["namespace", attributes]:
            return SimpleNamespace(**decoded(attributes, objects))
        case ["deque", items, maxlen]:
            return deque(decoded(items, objects), maxlen)
        case [type_name, *encoded_items]:
            return _container_of(type_name, [decoded(item, objects) for item in encoded_items])
    return data  # None, booleans, numbers and text are not encoded.


def _container_of(type_name: str, items: list[Any]) -> Any:
    """Return a sequence or a mapping with these items. For a mapping, keys and values alternate in `items`."""
    if type_name in SEQUENCES:
        return SEQUENCES[type_name](items)
    keys, values = items[::2], items[1::2]
    return MAPPINGS[type_name](dict(zip(keys, values, strict=True)))
