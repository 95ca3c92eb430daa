"""Lets the processes of a job agree: on the scenario before they exchange any other message, and on the folders."""

from __future__ import annotations

import json
import platform
from collections.abc import Callable, Iterator, Sequence
from importlib.metadata import version
from typing import TYPE_CHECKING, Any, TypeVar

import numpy as np

from fedsim import __version__
from fedsim.errors import RunError
from fedsim.files import sha256_of
from fedsim.parallel.collectives import compute_on_root, connected

if TYPE_CHECKING:
    from fedsim.parallel.transport import Transport
    from fedsim.scenario.scenario import Scenario

PACKAGES = ("numpy", "torch", "numba")
T = TypeVar("T")


def on_root(compute: Callable[[], T]) -> T:
    """Return plain values that only rank 0 computes, since the folders may be on its disk. All ranks call this."""
    return compute_on_root(lambda: {"value": compute()}, connected())["value"]


def refuse_disagreement(runs: Sequence[Scenario], transport: Transport) -> None:
    """Compare the versions, the scenarios, and the data and code files that these name, of all processes.

    Raises:
        RunError: they differ. The message names the first rank that differs from rank 0, its host, and the difference.
    """
    if transport.size == 1:
        return
    settings = {
        "versions": {"fedsim": __version__, **{name: version(name) for name in PACKAGES}},
        "runs": {run.folder: {**run.content(), "name": "", "objects": list(run.objects)} for run in runs},
    }
    files = {name: place for run in runs for name, place in run.files().items()}
    hashes = {name: sha256_of(place) for name, place in files.items()}
    hashes |= {str(run.problem["app"]): run.app_code() for run in runs if run.problem and "app" in run.problem}
    message = json.dumps({"host": platform.node(), "files": hashes, "same": settings}, default=str)
    messages = transport.all_gather(np.frombuffer(message.encode(), np.uint8))
    parts = [json.loads(encoded.tobytes()) for encoded in messages]
    first = parts[0]
    for rank, other in enumerate(parts):
        place = f"rank {rank}" + (f" ({other['host']})" if other["host"] != first["host"] else "")
        file_difference = next(_differences(first["files"], other["files"]), None)
        if file_difference is not None:
            name, on_first, on_other = file_difference
            how = "has another content" if on_first and on_other else "is missing"
            where = "rank 0" if on_other and not on_first else place
            raise RunError(f"ranks disagree: {name} {how} on {where}. Every host needs the same file")
        setting_difference = next(_differences(first["same"], other["same"]), None)
        if setting_difference is not None:
            key, on_first, on_other = setting_difference
            raise RunError(f"ranks disagree: {key} is {on_first!r} on rank 0 and {on_other!r} on {place}")


def _differences(a: Any, b: Any, path: str = "") -> Iterator[tuple[str, Any, Any]]:
    """Yield (dotted key, value in a, value in b) for every difference."""
    if isinstance(a, dict) and isinstance(b, dict):
        for key in dict.fromkeys([*a, *b]):
            yield from _differences(a.get(key), b.get(key), f"{path}.{key}" if path else key)
    elif a != b:
        yield path, a, b
