"""Keeps modules and their names importable under the paths that they had in released versions.

Programs and scenario files may name such a path, as in `fedsim.problems.logistic`. Python asks the finder of this
module last, so it only sees names for which there is no file.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

# The old package, the new package, and the modules that kept their names.
_FOLDERS = (
    ("engine", "engine.rounds", "clients coroutines outputs pooled"),
    ("engine", "engine.events", "clocks flow gradients kernel plain plain_first waves"),
    ("engine", "engine.communication", "halo mixing routes"),
    ("engine", "engine.features", "adversary budget buffers guard noise queries"),
    ("problems", "problems.analytic", "compiled least_squares logistic multinomial nonconvex_logistic quadratic"),
    ("problems", "problems.analytic", "shared_curvature"),
    ("problems", "problems.networks", "augment layout losses module"),
    ("problems", "problems.black_boxes", "constraints functions image_attack metric_objective user_functions"),
    ("topology", "topology.readers", "files"),
    ("results", "results.comparison", "conclusion curves latex tables"),
    ("results", "results.figures", "draw experts figure"),
    ("laws", "invariants", "algorithms problems report"),
)
MOVED = {
    **{f"fedsim.{old}.{name}": f"fedsim.{new}.{name}" for old, new, names in _FOLDERS for name in names.split()},
    "fedsim.problems.black_box": "fedsim.problems.black_boxes.base",
    "fedsim.laws": "fedsim.invariants",
}
# For each module that was split, the modules that have its names now.
MOVED_NAMES = {
    "fedsim.algorithms.federated": {
        "fedsim.algorithms.local_training": "Averaging Direction Memory Trained",
        "fedsim.algorithms.on_gradients": "OnGradients WithEta with_whole_passes",
        "fedsim.algorithms.control_variates": "ControlState Controlled",
        "fedsim.algorithms.federated_options": (
            "ADAM EXACT GAUSSIAN Federated Ints Preset compressed_correction_notes weightless_notes"
        ),
    },
}


def moved_name(module: str, name: str) -> Any:
    """Return a name that has left a module, for that module's `__getattr__`. Its new module may import the old one."""
    for new_module, names in MOVED_NAMES[module].items():
        if name in names.split():
            return getattr(import_module(new_module), name)
    raise AttributeError(f"module {module!r} has no attribute {name!r}")


class _Forwarder:
    """Finds and loads an old path. The result is the same module object as under the new path."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in MOVED else None  # pyright: ignore[reportArgumentType]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        """Make the old name of a module refer to the module at its new path."""
        name = module.__name__
        if name == "fedsim.laws":
            # This name is a package, and Python looks for its modules in the folders of its `__path__`. In the new
            # package's folder, it would find the file for `fedsim.laws.report`, and load a second copy of that module.
            # Without any folder, Python asks this finder, which forwards `fedsim.laws.report` like all other modules.
            module.__path__ = []
        else:
            sys.modules[name] = import_module(MOVED[name])


def forward_old_paths() -> None:
    """Make the old paths importable in this process."""
    sys.meta_path.append(_Forwarder())
