"""Says whether code belongs to fedsim, to a library, or to the user.

A library is Python itself, or a package that an installer has copied. Its folder may be anywhere on the path, as after
`module load` or `pip install --target`. All other code is the user's, including that of editable installations.
"""

from __future__ import annotations

import os
import site
import sys
import sysconfig
from contextlib import suppress
from functools import cache
from pathlib import Path

_FEDSIM_FOLDER = Path(__file__).parent.parent
_PACKAGE_FOLDERS = {"site-packages", "dist-packages"}  # Debian and Ubuntu use the latter.
# An import hook reads these. It must not be the first to call `sysconfig`, which then imports a module itself.
_PYTHON_FOLDERS = tuple(
    os.path.join(folder, "")
    for folder in (sysconfig.get_path("stdlib"), *site.getsitepackages(), site.getusersitepackages())
)


def is_of_fedsim(code: object) -> bool:
    """Return whether a class or a function is defined in fedsim."""
    return str(getattr(code, "__module__", "")).partition(".")[0] == "fedsim"


def is_user_module(name: str | None) -> bool:
    """Return whether the code of a module is the user's. This holds for the main script, and for unknown modules."""
    if name is None or name == "__main__":
        return True
    file = getattr(sys.modules.get(name), "__dict__", {}).get("__file__")
    if isinstance(file, str) and (os.path.isabs(file) or os.path.isfile(file)):
        return is_user_file(file)
    # Compiled code may create modules without a file.
    package = name.rpartition(".")[0]
    return is_user_module(package) if package else name not in sys.stdlib_module_names


@cache
def is_user_file(file: str) -> bool:
    """Return whether a file, or the folder of a package, belongs neither to fedsim nor to a library."""
    return not (Path(file).is_relative_to(_FEDSIM_FOLDER) or _is_of_python(file) or is_installed_file(file))


@cache
def is_installed_file(file: str) -> bool:
    """Return whether a file, or the folder of a package, belongs to an installed package."""
    if file.startswith("<"):  # Code that was typed or generated has no place.
        return False
    # A cluster may put a folder of links to the packages on the path.
    for path in {Path(os.path.abspath(file)), Path(os.path.realpath(file))}:
        if _PACKAGE_FOLDERS.intersection(path.parts):
            return True
        for folder in path.parents:
            name = path.relative_to(folder).as_posix()
            if not _installed_in(folder).isdisjoint((name, f"{name}/__init__.py")):
                return True
    return False


@cache
def _installed_in(folder: Path) -> frozenset[str]:
    """Return the relative paths that installers have recorded in a folder. Editable sources are never listed."""
    lines = []
    with suppress(OSError):
        for record in folder.glob("*.dist-info/RECORD"):
            lines += record.read_text(encoding="utf-8", errors="replace").splitlines()
    return frozenset(line.partition(",")[0] for line in lines)


def _is_of_python(file: str) -> bool:
    """Return whether a file is built into the interpreter, or is in one of its own folders."""
    return file in ("built-in", "frozen") or file.startswith(("<frozen", *_PYTHON_FOLDERS))
