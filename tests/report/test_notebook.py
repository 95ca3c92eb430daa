"""The notebook of the documentation runs in a real kernel, and shows what it says."""

from pathlib import Path

import pytest

TOUR = Path(__file__).parents[2] / "docs" / "gallery" / "tour.ipynb"
# nbclient drops an update that is sent between two cells. So the page's thread must wait for the last cell.
HOLD_UPDATES = """
is_held = page._lock.acquire()
"""
WAIT_FOR_LAST_UPDATE = """
import threading

page._lock.release()
for thread in threading.enumerate():
    if page._send_updates.__name__ in thread.name:
        thread.join()
"""


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::ResourceWarning")
def test_the_tour_shows_a_live_page_an_answer_and_figures(tmp_path, monkeypatch):
    """The page gets the data of the finished study through its second output."""
    import nbformat
    from nbclient import NotebookClient

    monkeypatch.setenv("TMPDIR", str(tmp_path))
    notebook = nbformat.read(TOUR, 4)
    (watching,) = (cell for cell in notebook.cells if "fedsim.watch(" in cell.source)
    watching.source += HOLD_UPDATES
    notebook.cells.append(nbformat.v4.new_code_cell(WAIT_FOR_LAST_UPDATE))
    NotebookClient(notebook, timeout=200, resources={"metadata": {"path": tmp_path}}).execute()
    shown = [
        [output.data for output in cell.outputs if "data" in output] for cell in notebook.cells if "outputs" in cell
    ]
    _, (page, update), (answer,), (graph,), (table,), (curve,), _ = shown
    assert page["text/html"].startswith("<iframe")
    assert '"hasEnded": true' in update["application/javascript"]
    assert "<strong>By the final distance" in answer["text/html"]
    assert "communications" in table["text/html"]
    assert "image/png" in graph.keys() & curve.keys()
