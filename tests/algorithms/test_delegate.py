"""What a user's function says in a client's place."""

import pytest
import torch
from support.common_problem import N, player

import fedsim
from fedsim.algorithms.own_client import OwnClient
from fedsim.errors import RunError
from fedsim.topology.topology import Topology


@pytest.mark.parametrize(
    ("samples", "said"),
    [(0, r"numbers of samples that algorithm\.client returns"), (-1, "client 0: ValueError: -1 samples returned")],
)
def test_clients_without_samples_are_told_what_is_missing(samples, said):
    """A round in which all clients have the weight 0 has no mean, and a negative number of samples is an error."""
    made = player(OwnClient(client=lambda model, data, rng: (model, samples)), Topology.server(N))
    with pytest.raises(RunError, match=said):
        made.advance(1)


def inner(model, data, rng):
    """A client whose mistake is noticed inside a library."""
    return torch.nn.functional.linear("x", model)  # the line that is named


@pytest.mark.parametrize(
    ("client", "said"),
    [
        (
            lambda model, data, rng: torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Tanh()),
            r"client 0: returned Sequential\. Return \(model, number of samples, metrics\)",
        ),
        (lambda model, data, rng: (model, 1, {}, 2), "client 0: returned 4 values"),
        (inner, rf"client 0: TypeError: (.|\n)*test_delegate\.py, line {inner.__code__.co_firstlineno + 2}\)"),
    ],
)
def test_mistakes_in_a_client_are_told_in_its_own_terms(client, said):
    """What is returned in place of three values is named, and so is the user's own line that raised."""
    with pytest.raises(RunError, match=said):
        player(OwnClient(client=client), Topology.server(N)).advance(1)


@pytest.mark.slow
def test_a_function_given_from_python_takes_its_time_on_a_cluster(tmp_path):
    """A section may hold the function itself; a call lasts as long as a gradient over the samples that it returns."""
    result = fedsim.run(
        topology={"kind": "server", "n": 3},
        problem={"kind": "quadratic", "dim": 2},
        algorithm={"kind": "own_client", "client": lambda x, data, rng: (0.5 * x, 4)},
        cluster={"compute": {"sample_seconds": 5}, "links": {"upload": 1e6}},
        schedule={"horizon": 2},
        folder=tmp_path / "run",
    )
    assert result.metrics["cluster_seconds"].iloc[-1] == pytest.approx(2 * 4 * 5, rel=1e-3)
    assert any("as long as one gradient" in note for note in result.facts["notes"])


@pytest.mark.slow
@pytest.mark.parametrize(("data", "loss"), [("digits", "cross_entropy"), ("diabetes", "mse_loss")])
def test_records_have_the_type_of_the_model(data, loss, tmp_path):
    """What a table holds in float64 goes into a float32 model as it is given; so do targets into its loss."""

    def client(model, own, rng):
        a, b = torch.from_numpy(own.features), torch.from_numpy(own.labels)
        output = model(a)
        getattr(torch.nn.functional, loss)(output if output.shape[1] > 1 else output[:, 0], b).backward()
        return model, len(b)

    fedsim.run(
        topology={"kind": "server", "n": 3},
        problem={"kind": "module", "model": "softmax", "dtype": "float32", "data": {"kind": data}},
        algorithm={"kind": "own_client", "client": client},
        schedule={"horizon": 1},
        folder=tmp_path / "run",
    )
