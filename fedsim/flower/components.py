"""Imports the ServerApp and the ClientApp of an app."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from operator import attrgetter
from types import ModuleType
from typing import Any

from fedsim.errors import InputError, own_line
from fedsim.flower.app_folder import PROJECT, AppFolder
from fedsim.system.generators import seeded


class Component:
    """The ServerApp or the ClientApp of an app, with separate copies of all modules of the app.

    The server and the clients of a deployed app share no memory. Without separate copies, a data set that the server
    keeps in a global variable would be used by the clients in the same process, but not by those in other processes.

    Modules may sample numbers when they are imported, such as the owner of each record. The server and every process
    that calls clients therefore import them from the same seed.

    Args:
        app: the app.
        name: `serverapp` or `clientapp`.
        seed: seed of the random numbers during the import.

    Attributes:
        app: the imported object.
    """

    def __init__(self, app: AppFolder, name: str, seed: int) -> None:
        self._path = str(app.path)
        self._packages = app.packages
        self._modules: dict[str, ModuleType] = {}
        importlib.invalidate_caches()
        module, _, attribute = app.components[name].partition(":")
        with self.active(), seeded(seed):
            try:
                self.app: Any = attrgetter(attribute)(importlib.import_module(module))
            except (Exception, SystemExit) as error:
                raise InputError(self._import_error_message(app, name, error)) from error

    @staticmethod
    def _import_error_message(app: AppFolder, name: str, error: BaseException) -> str:
        """Return the message for a component that cannot be imported."""
        location = own_line(error)  # "FILE, line N"
        cause = f"{type(error).__name__}: {error}"
        failed_inside_app = str(app.path) in location
        if failed_inside_app:
            details = f"{cause} in {location}{app.advice(cause)}"
        else:
            # The app's code was never reached, so the module, or the object in it, does not exist.
            details = f"{cause}. Correct this entry in {app.path / PROJECT}"
        return f"problem.app: {name} = {app.components[name]!r} cannot be imported. {details}"

    @contextmanager
    def active(self) -> Iterator[None]:
        """Let imports find the modules of this component.

        Within the context, its own copies replace the imported modules of the same names, such as those of the other
        component. Afterwards, it stores its copies and puts the hidden modules back.
        """
        hidden_modules = self._pop_app_modules()
        sys.modules.update(self._modules)
        sys.path.insert(0, self._path)
        try:
            yield
        finally:
            if self._path in sys.path:
                sys.path.remove(self._path)
            self._modules = self._pop_app_modules()
            sys.modules.update(hidden_modules)

    def _pop_app_modules(self) -> dict[str, ModuleType]:
        """Remove all modules with names of the app from the imported ones, and return them."""
        names = [name for name in sys.modules if name.partition(".")[0] in self._packages]
        return {name: sys.modules.pop(name) for name in names}
