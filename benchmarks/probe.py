"""A profile of a Python program, from a sample of its stack every 50 ms: `python probe.py OUT.json PROGRAM ...`.

PROGRAM is a script, or `-m fedsim`. With the single argument OUT.json, this only imports the modules that the program
had loaded, so that their memory can be measured.
"""

from __future__ import annotations

import importlib
import json
import resource
import runpy
import sys
import threading
import time
import warnings
from collections import Counter
from contextlib import suppress
from pathlib import Path
from types import FrameType

INTERVAL = 0.05


class Profile:
    """The CPU seconds and the growth of the peak memory in each function and file, and the times of observations."""

    def __init__(self) -> None:
        self.seconds = Counter[str]()
        self.megabytes = Counter[str]()
        self.observations: list[float] = []
        self.ended = threading.Event()
        self._last = 0.0
        self._peak = 0.0

    def follow(self) -> None:
        """Sample the main thread until the program has ended."""
        while not self.ended.wait(INTERVAL):
            self.sample(sys._current_frames()[threading.main_thread().ident or 0])

    def sample(self, frame: FrameType | None) -> None:
        """Add the costs since the last sample to all functions on the stack. Compiled code delays a sample."""
        names = set()
        while frame is not None:
            file = frame.f_code.co_filename.rpartition("site-packages/")[2].rpartition("/fedsim/")[2]
            names |= {file, f"{file}:{frame.f_code.co_name}"}
            frame = frame.f_back
        now = time.process_time()
        self.seconds.update(dict.fromkeys(names, now - self._last))
        self._last = now
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e6
        if peak > self._peak:
            self.megabytes.update(dict.fromkeys(names, peak - self._peak))
            self._peak = peak

    def watch_observations(self) -> None:
        """Note the CPU time of the process whenever fedsim has recorded a row."""
        from fedsim.results.journal import Journal

        record = Journal.observe

        def observe(journal: Journal, row: dict[str, object], is_last: bool = True) -> None:
            record(journal, row, is_last)
            self.observations.append(time.process_time())

        Journal.observe = observe  # pyright: ignore[reportAttributeAccessIssue]


def run(output: Path, command: list[str]) -> None:
    """Run a program, and write its profile."""
    profile = Profile()
    sampler = threading.Thread(target=profile.follow)
    sampler.start()
    try:
        if command[0] == "-m":
            sys.argv = command[1:]
            profile.watch_observations()
            runpy.run_module(command[1], run_name="__main__")
        else:
            sys.argv = command
            runpy.run_path(command[0], run_name="__main__")
    finally:
        profile.ended.set()
        sampler.join()
        facts = {
            "seconds": dict(profile.seconds.most_common()),
            "megabytes": dict(profile.megabytes.most_common()),
            "observations": profile.observations[:2],
            "modules": list(sys.modules),
        }
        output.write_text(json.dumps(facts, indent=0))


def import_modules(profile: Path) -> None:
    """Import the modules of a profile. Some entries of `sys.modules` are no importable names."""
    for name in json.loads(profile.read_text())["modules"]:
        with suppress(Exception), warnings.catch_warnings(action="ignore"):
            importlib.import_module(name)


if __name__ == "__main__":
    # The benchmarks next to this file must not hide modules of the same names.
    del sys.path[0]
    if sys.argv[2:]:
        run(Path(sys.argv[1]), sys.argv[2:])
    else:
        import_modules(Path(sys.argv[1]))
