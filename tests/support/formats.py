"""The result folders of released versions. `tests/results/formats` has one archive for each version."""

import tarfile
from functools import cache
from pathlib import Path, PurePosixPath

ARCHIVES = Path(__file__).parents[1] / "results" / "formats"
VERSIONS = sorted(file.name.removesuffix(".tar.xz") for file in ARCHIVES.glob("*.tar.xz"))


@cache
def stored():
    """Return the content of every file, by a path such as `0.1.0/study/study.json`."""
    contents = {}
    for version in VERSIONS:
        with tarfile.open(ARCHIVES / f"{version}.tar.xz") as archive:
            contents |= {PurePosixPath(file.name): archive.extractfile(file).read() for file in archive if file.isreg()}
    return contents


def folders_with(pattern):
    """Return the folders of the files that match a whole path such as `*/*/study.json`."""
    depth = len(PurePosixPath(pattern).parts)
    return sorted(path.parent for path in stored() if len(path.parts) == depth and path.match(pattern))


def unpack(folder, target):
    """Write a stored folder such as `0.1.0/study` to `target`, and return this as a path."""
    paths = [path for path in stored() if path.is_relative_to(folder)]
    assert paths, f"no archive has {folder}"
    for path in paths:
        file = Path(target, path.relative_to(folder))
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(stored()[path])
    return Path(target)
