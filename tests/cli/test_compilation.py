"""What the user sees while numba compiles."""

from numba.core.event import trigger_event

from fedsim.cli import compilation
from fedsim.cli.progress import run_progress_display


def test_long_compilations_are_explained_once(monkeypatch, capsys):
    """A line on stderr says why a first run starts slowly; not under --json, and not for short compilations."""
    for silent, patience, lines in ((False, 0.0, 1), (True, 0.0, 0), (False, 60.0, 0)):
        monkeypatch.setattr(compilation, "SECONDS_BEFORE_MESSAGE", patience)
        with run_progress_display(False, silent=silent):
            for _ in range(2):
                with trigger_event("numba:compile"), trigger_event("numba:compile"):
                    pass
        assert capsys.readouterr().err.splitlines() == [compilation.MESSAGE] * lines
