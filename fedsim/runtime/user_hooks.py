"""Calls the user's hooks during a run, with its configuration, every row of metrics, and its final files.

A hook is a function `(run, now, horizon, row)`, or an object that can be called in this way. It may also have the
methods `start(run, configuration)` and `end(run, files)`. `run(progress=...)` takes one, and `fedsim run --hook` names
one. Names are passed on in an environment variable, because the runs of a study may have separate processes.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import yaml

from fedsim.components.registry import find
from fedsim.components.trust import trusting
from fedsim.errors import InputError, own_line, printable
from fedsim.results.folder import CHECKPOINT, MARKS
from fedsim.scenario.sections import with_interval

if TYPE_CHECKING:
    from fedsim.scenario.scenario import Scenario

# Name of the run, present time, horizon (infinite if the end is unknown), and last row.
Progress = Callable[[str, float, float, dict[str, Any]], None]
HOOKS_ENV_VARIABLE = "FEDSIM_HOOKS"


@contextmanager
def hooks(names: Sequence[str], progress: Progress | None = None) -> Iterator[None]:
    """Have all runs inside the `with` statement call the hooks of these names.

    A name is `file.py:name` or `package.module:name`, relative to the working directory. The names are put into an
    environment variable, so that they also reach runs in worker processes. A user's `progress` function cannot reach
    these, but they record the same metrics as the runs that call it.

    Raises:
        InputError: there is no such hook.
    """
    if not names and (HOOKS_ENV_VARIABLE in os.environ or not has_user_hook(progress)):
        yield
        return
    for name in names:
        _check_hook_exists(name)
    previous = os.environ.get(HOOKS_ENV_VARIABLE)
    os.environ[HOOKS_ENV_VARIABLE] = json.dumps({"names": list(names), "base": str(Path.cwd())})
    try:
        yield
    finally:
        if previous is None:
            os.environ.pop(HOOKS_ENV_VARIABLE)
        else:
            os.environ[HOOKS_ENV_VARIABLE] = previous


def _check_hook_exists(name: str) -> None:
    """Raise an error unless the value of a `--hook` names a function or a class."""
    if ":" not in name:
        raise InputError(f"--hook {name}: no function is named. Give file.py:function or package.module:function.")
    try:
        hook = find("hook", name, Path.cwd())
    except InputError as error:
        raise InputError(f"--hook {name}: {str(error).removeprefix('hook.kind: ')}") from error
    if not callable(hook):
        raise InputError(f"--hook {name}: this is no function or class. Name one of these.")


def has_user_hook(progress: Progress | None) -> bool:
    """Return whether a run with this argument has any hook but the progress bar of the command line."""
    is_of_user = progress is not None and getattr(progress, "__module__", "") != "fedsim.cli.progress"
    return is_of_user or HOOKS_ENV_VARIABLE in os.environ


class RunHooks:
    """The hooks of one run, to be called by the process that writes its results.

    Hooks come from `--hook`, and from a script's argument `progress`. If a hook of `--hook` fails, its first error is
    reported, and the run and the other hooks continue. If a call of `progress` with a row fails, the run ends, as any
    loop of a script would, and `resume` continues it.

    Args:
        folder: folder of the run.
        progress: function that the script has passed to `run`.

    Attributes:
        notes: the errors of hooks, for readers of the results.
        only_displays: whether there is no hook but the progress bar of the command line.
    """

    def __init__(self, scenario: Scenario, folder: Path, progress: Progress | None = None) -> None:
        self._scenario = scenario
        self._folder = folder
        self._progress = progress
        self.only_displays = not has_user_hook(progress)
        self._loaded_hooks: dict[str, Any] = {}
        self.notes: list[str] = []
        self._failed: set[str] = set()  # names of the hooks whose first error has been reported
        # `--hook` passes the names of the hooks, and the folder they refer to, in this environment variable.
        from_environment = json.loads(os.environ.get(HOOKS_ENV_VARIABLE, "{}"))
        for name in from_environment.get("names", ()):
            load = partial(self._load_hook, name, base=Path(from_environment["base"]))
            self._call_safely(name, load)

    def _load_hook(self, name: str, base: Path) -> None:
        with trusting():
            hook = find("hook", name, base)
        # Every run gets a separate object, which can store data of this run.
        self._loaded_hooks[name] = hook() if isinstance(hook, type) else hook

    def start(self) -> None:
        """Pass on the configuration: the resolved scenario as a dictionary."""
        if any(hasattr(hook, "start") for hook in self._hooks_by_name().values()):
            configuration = with_interval(yaml.safe_load(self._scenario.to_yaml()))
            self._call_method_of_all("start", configuration)

    def __call__(self, name: str, now: float, horizon: float, row: dict[str, Any]) -> None:
        """Pass a row of metrics and counts of the run `name` to the hooks of `--hook`, and to `progress`."""
        for hook_name, hook in self._loaded_hooks.items():
            self._call_safely(hook_name, hook, name, now, horizon, dict(row))
        if self._progress:
            self._progress(name, now, horizon, row)

    def end(self) -> None:
        """Pass on the files of the run, which has finished, failed or been interrupted."""
        files = [path for path in sorted(self._folder.iterdir()) if path.is_file() and path.name != CHECKPOINT]
        self._call_method_of_all("end", [file for file in files if not file.match(MARKS)])

    def _hooks_by_name(self) -> dict[str, Any]:
        """Return the hooks of `--hook`, followed by the script's `progress` if there is one."""
        by_name = dict(self._loaded_hooks)
        if self._progress:
            by_name["progress"] = self._progress
        return by_name

    def _call_method_of_all(self, method: str, value: Any) -> None:
        """Call `hook.METHOD(run_name, value)` for each hook that has this method, "start" or "end"."""
        run_name = self._scenario.folder  # Hooks know a run by the name of its folder.
        for hook_name, hook in self._hooks_by_name().items():
            if hasattr(hook, method):
                self._call_safely(hook_name, getattr(hook, method), run_name, value)

    def _call_safely(self, name: str, function: Callable[..., Any], *arguments: Any) -> None:
        """Call a function of the hook `name`, and catch its errors. Only the first error of each hook is reported."""
        try:
            function(*arguments)
        except (Exception, SystemExit) as error:
            if name in self._failed:
                return
            self._failed.add(name)
            what = f"{type(error).__name__}: {error} ({own_line(error)})"
            self.notes.append(f"the hook {name} failed, and the run continued: {what}")
            print(printable(f"fedsim: {self.notes[-1]}"), file=sys.stderr, flush=True)
