"""The cache of compiled functions."""

from __future__ import annotations

import errno
import math
import signal
import sys
import tempfile
import threading
import time
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path

import numba
import pytest
from filelock import FileLock
from numba.core.caching import Cache, IndexDataCacheFile

from fedsim.cli.compilation import WAITING_MESSAGE, compilation_explained
from fedsim.files import user
from fedsim.parallel.signals import handled_by
from fedsim.system import kernels

CALLED = "from numba import njit\n\n@njit\ndef called(x):\n    return x + {}\n"
LIMIT = "LIMIT = {}\n"
CALLER = """from fedsim.system.kernels import njit
from fedsim.of_this_test_called import called
from fedsim.of_this_test_limit import LIMIT

@njit(cache=True)
def caller(x):
    return min(called(x), LIMIT)
"""


def test_functions_are_compiled_again_if_code_of_other_files_has_changed(tmp_path, monkeypatch):
    """This holds for functions that they call, and for constants. Without a change, the cache has the function."""

    def loaded(added, limit):
        kernels._hash.cache_clear()
        for name, text in (("called", CALLED.format(added)), ("limit", LIMIT.format(limit)), ("caller", CALLER)):
            # Without the import system, because it may use the bytecode of an older file with the same time and size.
            path = tmp_path / f"{name}.py"
            path.write_text(text)
            spec = spec_from_file_location(f"fedsim.of_this_test_{name}", path)
            module = module_from_spec(spec)
            monkeypatch.setitem(sys.modules, spec.name, module)
            exec(compile(text, path, "exec"), module.__dict__)
        return module.caller

    for added, limit, saved, result in ((1, 9, False, 2), (1, 9, True, 2), (2, 9, False, 3), (2, 0, False, 0)):
        function = loaded(added, limit)
        assert kernels.is_saved(function) == saved
        assert kernels.is_saved(function, first_argument=numba.int64) == saved
        assert not kernels.is_saved(function, first_argument=numba.float64)
        assert function(1) == result
        assert sum(function.stats.cache_hits.values()) == saved


def files_in(folder, stamp="source"):
    return kernels._CheckedFiles(IndexDataCacheFile(str(folder), "kernel", stamp))


def test_hosts_that_save_kernels_at_the_same_time_do_not_mix_them_up(tmp_path, monkeypatch):
    """Both start with an empty index, and have no common lock. An entry is then right or missing."""
    save = IndexDataCacheFile._save_index

    def slowly(self, overloads):
        time.sleep(0.05)
        save(self, overloads)

    monkeypatch.setattr(IndexDataCacheFile, "_save_index", slowly)
    names = "float32", "float64"
    threads = [threading.Thread(target=files_in(tmp_path).save, args=(name, f"code of {name}")) for name in names]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    for name in names:
        assert files_in(tmp_path).load(name) in (None, f"code of {name}")
        files_in(tmp_path).save(name, f"code of {name}")
    assert [files_in(tmp_path).load(name) for name in names] == [f"code of {name}" for name in names]


def test_a_failed_save_after_an_update_does_not_bring_back_the_old_code(tmp_path, monkeypatch):
    """A full disk has room for the small index, but not for the code. A later save removes the old file."""
    files_in(tmp_path, "old").save("key", "old code")
    open_for_write = IndexDataCacheFile._open_for_write

    def without_room(self, path):
        if str(path).endswith(".nbc"):
            raise OSError(errno.ENOSPC, "No space left on device")
        return open_for_write(self, path)

    with monkeypatch.context() as full:
        full.setattr(IndexDataCacheFile, "_open_for_write", without_room)
        with pytest.raises(OSError, match="No space"):
            files_in(tmp_path, "new").save("key", "new code")
    assert files_in(tmp_path, "new").load("key") is None
    files_in(tmp_path, "new").save("key", "new code")
    assert files_in(tmp_path, "new").load("key") == "new code"
    assert len([*tmp_path.glob("*.nbc")]) == 1


@pytest.mark.parametrize("ending", ["nbi", "nbc"])
@pytest.mark.parametrize("damage", [lambda content: b"", lambda content: content[:-3], lambda content: content.upper()])
def test_a_damaged_entry_counts_as_missing_and_is_replaced(ending, damage, tmp_path):
    """A power cut may leave such files."""
    files_in(tmp_path).save("key", "code")
    (file,) = tmp_path.glob(f"*.{ending}")
    file.write_bytes(damage(file.read_bytes()))
    assert files_in(tmp_path).load("key") is None
    files_in(tmp_path).save("key", "code")
    assert files_in(tmp_path).load("key") == "code"


@pytest.fixture
def held_lock(tmp_path, monkeypatch):
    """Another process holds the lock "held", and never continues."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(kernels, "_has_given_up", False)
    with FileLock(tmp_path / f"fedsim-{user()}-held.lock"):
        yield


@pytest.mark.usefixtures("held_lock")
def test_a_process_only_waits_once_for_a_suspended_compiler(monkeypatch):
    """It says so, and then compiles by itself."""
    monkeypatch.setattr(kernels, "SECONDS_BEFORE_MESSAGE", 0.0)
    monkeypatch.setattr(kernels, "MOST_SECONDS_OF_WAIT", 0.15)
    told = []
    with compilation_explained(told.append), kernels.one_at_a_time("held"):
        assert told == [WAITING_MESSAGE]
    monkeypatch.setattr(kernels, "MOST_SECONDS_OF_WAIT", math.inf)
    with kernels.one_at_a_time("held"):
        pass


@pytest.mark.usefixtures("held_lock")
def test_a_signal_ends_the_wait_and_reaches_its_handler(monkeypatch):
    """The handler of a run only remembers it."""
    monkeypatch.setattr(kernels, "MOST_SECONDS_OF_WAIT", math.inf)
    monkeypatch.setattr(kernels, "SECONDS_BEFORE_MESSAGE", -1.0)
    remembered = []
    with (
        handled_by(lambda number, _: remembered.append(number), signal.SIGTERM),
        compilation_explained(lambda _: signal.raise_signal(signal.SIGTERM)),
        kernels.one_at_a_time("held"),
    ):
        assert remembered == [signal.SIGTERM]


def test_the_cache_of_other_code_is_that_of_numba():
    """fedsim replaces no method of numba, and all of its own stored functions use its cache."""
    methods = (Cache._index_key, Cache.save_overload, IndexDataCacheFile.load, IndexDataCacheFile.save)
    assert {method.__module__ for method in methods} == {"numba.core.caching"}
    sources = {path: path.read_text() for path in Path(kernels.__file__).parents[1].rglob("*.py")}
    assert not [path for path, text in sources.items() if "cache=True" in text and "from numba import njit" in text]


def test_an_unknown_numba_compiles_without_a_cache(monkeypatch, capsys):
    """If a private name of numba's cache is missing, functions still work, nothing is stored, and fedsim says so."""
    monkeypatch.delattr(Cache, "_index_key")
    monkeypatch.setattr(kernels, "_cache_is_known", kernels._cache_is_known.__wrapped__)
    doubled = kernels.njit("int64(int64)", cache=True)(lambda x: 2 * x)
    assert doubled(4) == 8
    assert doubled.stats.cache_path is None
    assert not kernels.is_saved(doubled)
    assert "every run compiles" in capsys.readouterr().err


def test_a_thread_can_take_its_own_lock_again():
    """Reading stored code may import a module that reads further code, which must not wait for the first read."""

    def nested():
        with kernels.one_at_a_time("of this test"), kernels.one_at_a_time("of this test"):
            pass

    thread = threading.Thread(target=nested, daemon=True)
    thread.start()
    thread.join(20)
    assert not thread.is_alive()
