"""A run without a horizon ends in the same round under every launcher."""

import pytest
from sklearn.datasets import load_breast_cancer
from support.launching import cli, launch

import fedsim

SCENARIO = """
topology: {kind: ring, n: 8}
problem: {kind: logistic, l2: 0.01, data: {file: "FILE", label: target}}
algorithm: METHOD
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("file", "method", "launchers", "code"),
    [
        pytest.param("tumours.csv", "{kind: dadao}", ("mpi", "torch"), 0, marks=pytest.mark.long),
        pytest.param("{node}.csv", "{kind: dadao}", ("mpi", "torch"), 0, marks=pytest.mark.long),
        ("{node}.csv", "{kind: dproxsgt}", ("mpi",), 0),
        ("{node}.csv", "{kind: decentralized_sgd, eta: 0.3}", ("mpi",), 1),
    ],
)
def test_a_job_has_the_end_and_the_digest_of_one_process(file, method, launchers, code, tmp_path):
    table = load_breast_cancer(as_frame=True).frame
    table.to_csv(tmp_path / "tumours.csv", index=False)
    for node in range(8):
        table[node::8].to_csv(tmp_path / f"{node}.csv", index=False)
    text = SCENARIO.replace("FILE", file).replace("METHOD", method)
    # With this l2, DADAO only whitens a squared error.
    (tmp_path / "s.yaml").write_text(text.replace(*("logistic", "ridge") if "dadao" in method else ("0.01", "0.3")))

    assert cli("run", "s.yaml", "--no-plot", "--folder", "alone", cwd=tmp_path).returncode == code
    alone = fedsim.load(tmp_path / "alone")
    assert alone.ending.cause == ("gave up" if code else "converged")
    assert ("whitened" in alone.facts) == (not code)
    for kind in launchers:
        job = launch(kind, 2, "run", "s.yaml", "--no-plot", "--folder", kind, cwd=tmp_path)
        assert job.returncode == code, job.stderr
        result = fedsim.load(tmp_path / kind)
        assert (result.ending, result.facts["digest"]) == (alone.ending, alone.facts["digest"])
        assert result.metrics["convergence_error"].equals(alone.metrics["convergence_error"])
