"""What the code of any commit, or of the working tree, makes of the cases; what was played once is kept.

Results and compiled kernels lie in the user's cache folder.
"""

from __future__ import annotations

import fcntl
import hashlib
import io
import json
import os
import platform
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Mapping
from functools import cache
from importlib.metadata import distributions
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[2]
PLAYER = Path(__file__).with_name("play.py")
USERS = Path(os.environ.get("FEDSIM_CACHE") or Path.home() / ".cache" / "fedsim")
CACHE = USERS / "golden"
KERNELS, KEPT = CACHE / "kernels", 10
CAPTURED: Any = {"capture_output": True, "text": True}
CODE = ("fedsim", "topologies", "scenarios", "clusters")
COMPILED = re.compile(r"^(?:from|import) numba", re.MULTILINE)
IMPORT = re.compile(r"^(?:from|import) (fedsim[\w.]*)(?: import (\([^)]*\)|.*))?", re.MULTILINE)


def git(*arguments: str, **options: Any) -> bytes:
    """Return what git prints in this repository; where it fails, it says why itself."""
    done = subprocess.run(["git", *arguments], cwd=ROOT, stdout=subprocess.PIPE, **options)
    if done.returncode:
        raise SystemExit(done.returncode)
    return done.stdout


def tree_of(commit: str | None) -> str:
    """Return a git tree of the code of a commit; None: of the working tree as it is, new files included."""
    whole = commit
    if commit is None:
        with tempfile.TemporaryDirectory() as scratch:
            environment = {**os.environ, "GIT_INDEX_FILE": str(Path(scratch, "index"))}
            git("add", "--all", *CODE, env=environment)
            whole = git("write-tree", env=environment).decode().strip()
    return git("mktree", input=git("ls-tree", str(whole), *CODE)).decode().strip()


def outcomes(tree: str, jobs: Mapping[int, Mapping[str, Any]]) -> dict[str, Any]:
    """Return by name what the code of a git tree makes of cases; only those that are not known yet are played.

    Args:
        tree: a git tree.
        jobs: for a number of processes the cases that they play together.
    """
    player = hashlib.sha256(PLAYER.read_bytes() + _surroundings().encode()).hexdigest()
    file = CACHE / f"{tree}-{player[:16]}.json"
    known = json.loads(file.read_text()) if file.exists() else {}  # name: [case, outcome]
    cases = {name: case for part in jobs.values() for name, case in part.items()}
    new = {name for name, case in cases.items() if name not in known or known[name][0] != json.loads(json.dumps(case))}
    if new:
        print(f"playing {len(new)} cases by the code in git tree {tree[:12]} ...", file=sys.stderr)
        left = {ranks: {name: case for name, case in part.items() if name in new} for ranks, part in jobs.items()}
        known |= {name: [cases[name], outcome] for name, outcome in _play(tree, left).items()}
        temporary = file.with_suffix(f".{os.getpid()}")  # what failed or was refused may have lacked memory, or data
        temporary.write_text(json.dumps({name: entry for name, entry in known.items() if "digest" in entry[1]}))
        temporary.replace(file)
    return {name: known[name][1] for name in cases}


def processor() -> str:
    """Return the name of this machine's processor."""
    return _of_processor("model name") or platform.processor() or platform.machine()


def _of_processor(key: str) -> str:
    file = Path("/proc/cpuinfo")
    found = re.search(rf"^{key}\s*: (.*)", file.read_text(), re.MULTILINE) if file.exists() else None
    return found[1] if found else ""


@cache
def _surroundings() -> str:
    """Return what beside fedsim's code may change the last digits: libraries and the processor's instructions."""
    versions = sorted(f"{package.name} {package.version}" for package in distributions())
    return f"{platform.python_version()} {versions} {processor()} {_of_processor('flags')}"


def _play(tree: str, jobs: Mapping[int, Mapping[str, Any]]) -> dict[str, Any]:
    """Play cases by a tree's code, with as few processes as possible."""
    with tempfile.TemporaryDirectory(prefix="fedsim-golden-") as scratch:
        place, own = Path(scratch, "code"), Path(scratch, "cache")
        with tarfile.open(fileobj=io.BytesIO(git("archive", tree))) as archive:
            archive.extractall(place)
        own.mkdir()  # rates that another version solved must not help; data sets that the user has brought may
        if (USERS / "data").is_dir():
            (own / "data").symlink_to(USERS / "data")
        kept = {name: value for name, value in os.environ.items() if not name.startswith(("FEDSIM_", "NUMBA_"))}
        environment = {**kept, "PYTHONPATH": str(place), "FEDSIM_CACHE": str(own), "OMP_NUM_THREADS": "1"}
        kernels = KERNELS / _compiled_from(place)
        _copy_kernels(kernels, place)
        found = {}
        for ranks, cases in jobs.items():
            if not cases:
                continue
            given, written = Path(scratch, f"{ranks}.json"), Path(scratch, f"{ranks}-outcomes.json")
            given.write_text(json.dumps(cases))
            done = subprocess.run(_command(ranks, given, written), cwd=place, env=environment, **CAPTURED)
            if done.returncode:
                raise SystemExit(f"{tree}: its code ended with {done.returncode}\n{done.stdout}{done.stderr}")
            found |= json.loads(written.read_text())
        _copy_kernels(place, kernels)
        os.utime(kernels)
        return found


def _command(ranks: int, given: Path, written: Path) -> list[str]:
    """Return the command that plays cases on so many processes, of which the first looks at the results."""
    others = [sys.executable, str(PLAYER), str(given)]
    first = [*others, str(written)]
    if ranks == 1:
        return first
    mpirun = shutil.which("mpirun", path=f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}") or "mpirun"
    start = [mpirun, "--allow-run-as-root", "--oversubscribe"]
    return [*start, "-n", "1", *first, ":", "-n", str(ranks - 1), *others]


def _compiled_from(place: Path) -> str:
    """Return a hash of all files that compiled functions depend on: their own, and what these import in turn."""
    texts = {file: file.read_text() for file in sorted(place.glob("fedsim/**/*.py"))}
    found = [file for file, text in texts.items() if COMPILED.search(text)]
    for file in found:  # grows
        for module, names in IMPORT.findall(texts[file]):
            for name in (module, *(f"{module}.{name}" for name in re.findall(r"\w+", names))):
                path = place / name.replace(".", "/")
                found += [f for f in (path.with_suffix(".py"), path / "__init__.py") if f in texts and f not in found]
    parts = [f"{file.relative_to(place)}\n{texts[file]}" for file in sorted(found)]
    return hashlib.sha256("\n".join([_surroundings(), *parts]).encode()).hexdigest()[:16]


def _copy_kernels(source: Path, target: Path) -> None:
    """Copy numba's cache from one folder to another, and forget those that were not used for long.

    numba itself asks whether the file of a function has changed, not whether those have that it calls.
    """
    KERNELS.mkdir(parents=True, exist_ok=True)
    with (KERNELS.with_suffix(".lock")).open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        for file in source.rglob("*.nb[ic]"):
            place = target / file.relative_to(source)
            place.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(file, place)
        for old in sorted(KERNELS.iterdir(), key=lambda folder: folder.stat().st_mtime)[:-KEPT]:
            shutil.rmtree(old)
