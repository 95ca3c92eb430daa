"""What the user sees while numba compiles."""

from numba.core.caching import FunctionCache
from numba.core.event import trigger_event

from fedsim.cli import compilation
from fedsim.cli.progress import run_progress_display
from fedsim.system import kernels


def test_long_compilations_are_explained_once(monkeypatch, capsys):
    """A line on stderr says why a first run starts slowly; not under --json, and not for short compilations."""
    for silent, patience, lines in ((False, 0.0, 1), (True, 0.0, 0), (False, 60.0, 0)):
        monkeypatch.setattr(compilation, "SECONDS_BEFORE_MESSAGE", patience)
        with run_progress_display(False, silent=silent):
            for _ in range(2):
                with trigger_event("numba:compile"), trigger_event("numba:compile"):
                    pass
        assert capsys.readouterr().err.splitlines() == [compilation.MESSAGE] * lines


def test_waiting_for_the_compiler_of_another_process_is_explained(monkeypatch):
    """Rank 0 shows the message, even if it only reads the kernels that another rank has compiled."""
    kernel = kernels.njit(cache=True)(doubled)
    stored = iter([None, "code"])
    monkeypatch.setattr(FunctionCache, "load_overload", lambda *_: next(stored))
    monkeypatch.setattr(compilation, "SECONDS_BEFORE_MESSAGE", 0.0)
    told = []
    with compilation.compilation_explained(told.append):
        assert kernels._compile_and_release(lambda sig: kernel._cache.load_overload(sig, None), ()) == "code"
    assert told == [compilation.MESSAGE]


def doubled(x):
    return 2 * x
