"""The cache of compiled functions."""

from __future__ import annotations

import sys
import threading
import time
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path

import numba
from numba.core.caching import Cache, IndexDataCacheFile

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


def test_processes_that_save_kernels_at_the_same_time_do_not_mix_them_up(tmp_path, monkeypatch):
    """Each function is read as it was saved, although both start with an empty index."""
    save = IndexDataCacheFile._save_index

    def slowly(self, overloads):
        time.sleep(0.05)
        save(self, overloads)

    monkeypatch.setattr(IndexDataCacheFile, "_save_index", slowly)
    files = {
        name: kernels._LockedFiles(IndexDataCacheFile(str(tmp_path), "kernel", "source"))
        for name in ("float32", "float64")
    }
    threads = [threading.Thread(target=file.save, args=(name, f"code of {name}")) for name, file in files.items()]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert {name: file.load(name) for name, file in files.items()} == {name: f"code of {name}" for name in files}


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
