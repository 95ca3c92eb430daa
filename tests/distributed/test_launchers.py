"""The same studies in one process, under mpirun and under torchrun: one digest, equal metrics and books."""

import pytest
from support.launching import needs_mpi, run_helper
from support.studies import STUDIES, play, play_sparse, write

import fedsim
from fedsim.privacy.ledger import FILE


@pytest.fixture(scope="module")
def alone(tmp_path_factory):
    """The studies in one process."""
    folder = tmp_path_factory.mktemp("alone")
    write(folder)
    play(folder)
    play_sparse(folder, resumes=False)
    return folder


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "size"),
    [
        pytest.param("mpi", 3, marks=needs_mpi),
        ("torch", 2),
        pytest.param("mpi", 4, marks=[needs_mpi, pytest.mark.long]),
        pytest.param("torch", 3, marks=pytest.mark.long),
    ],
)
def test_every_launcher_gives_the_results_of_one_process(alone, tmp_path, kind, size):
    """Each algorithm and problem has the same digest, metrics and ledger for every distribution of the nodes."""
    write(tmp_path)
    # New interpreters differ in the hashes of their strings, as on a cluster.
    run_helper(kind, size, "studies", tmp_path, fresh=kind == "torch")
    for name in (*STUDIES, "file", "matrix"):
        here, there = fedsim.load(alone / name), fedsim.load(tmp_path / name)
        assert {r.variant: r.digest for r in there.runs} == {r.variant: r.digest for r in here.runs}
        columns = [c for c in here.metrics if c != "wall_seconds"]
        assert there.metrics[columns].equals(here.metrics[columns])
        assert there.runs[0].facts["wire_bytes"] > 0
        for one, two in zip(here.runs, there.runs, strict=True):
            if "privacy" in one.facts:
                assert (one.folder / FILE).read_text() == (two.folder / FILE).read_text()
                assert one.facts["privacy"]["epsilon_by_worker"] == two.facts["privacy"]["epsilon_by_worker"]
