"""Games, bilevel problems, second derivatives and rankings, and the errors that replace wrong numbers."""

from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.autograd.function import once_differentiable

import fedsim
from fedsim import Formula, InputError, Mean, Rows, RunError, SyncAlgorithm, testing
from fedsim.problems.build import build

SERVER, RING = {"kind": "server", "n": 4}, {"kind": "ring", "n": 4}
QUADRATIC = {"kind": "quadratic", "dim": 3}
TUNING = {"kind": "ridge_tuning", "data": {"kind": "synthetic_regression", "samples": 6, "dim": 2}}
FEDAVG = {"kind": "fedavg", "local_steps": 1, "optimiser": {"kind": "sgd", "step": 0.1}}


def run(algorithm, problem, folder, rounds=2, **sections):
    usual = {"topology": SERVER, "schedule": {"horizon": rounds}, "record": {"every": rounds}}
    return fedsim.run(algorithm=algorithm, problem=problem, **usual | sections, folder=folder)


@pytest.mark.parametrize("section", [{"kind": "game"}, {"kind": "allocation"}, TUNING], ids=lambda s: s["kind"])
def test_formulas_keep_the_invariants(section):
    """Their Hessian products are derivatives of their operators, and their solutions are fixed points."""
    report = str(testing.check(build(section, 3, 0, Path())))
    assert "the Hessian product is the derivative" in report
    assert ("fixed point" in report) == (section is not TUNING)


def test_newton_solves_a_quadratic_in_one_round(tmp_path):
    """FedNL starts with the exact Hessians, which cost `dim` products each."""
    last = run({"kind": "fednl"}, QUADRATIC, tmp_path, rounds=1).metrics.iloc[-1]
    assert last.distance < 1e-25
    assert (last.hessian_products, last.gradients) == (2 * 4 * 3, 4)


@pytest.mark.slow
def test_private_variables_are_compared_and_returned_by_node(tmp_path):
    """Dual diffusion finds every node's amounts. The mean model has only the price."""
    method = {"kind": "dual_diffusion", "primal": 0.3, "dual": 0.5}
    result = run(method, {"kind": "allocation"}, tmp_path, rounds=150, topology=RING)
    solution = build({"kind": "allocation"}, 4, 0, Path()).optimum().numpy()
    assert result.metrics[["distance", "stationarity", "consensus"]].iloc[-1].max() < 1e-16
    np.testing.assert_allclose(result.model(), solution[0, :2], atol=1e-8)
    np.testing.assert_allclose(result.model(3), solution[3], atol=1e-8)


@pytest.mark.slow
def test_asynchronous_methods_solve_games(tmp_path):
    """They follow the operator, like synchronous ones."""
    result = run({"kind": "gossip_sgd", "step": 0.05}, {"kind": "game", "l2": 2}, tmp_path, 40, topology=RING)
    assert result.metrics.distance.iloc[-1] < result.metrics.distance.iloc[0] / 3


@pytest.mark.parametrize(
    ("algorithm", "problem", "sections", "message"),
    [
        (FEDAVG, TUNING, {}, "is 'bilevel', which fedavg does not support"),
        ({"kind": "admm"}, {"kind": "game"}, {"topology": RING}, "is 'equilibrium', which admm does not support"),
        ({"kind": "nids"}, {"kind": "game", "L": 3}, {"topology": RING}, "smoothness L"),
        (FEDAVG, {"kind": "game"}, {"record": {"metrics": ["suboptimality"]}}, "'suboptimality' has no meaning"),
        ({"kind": "fednl"}, QUADRATIC, {"start": {"kind": "normal"}}, "one initial model for all nodes"),
        ({"kind": "hierarchical_fedavg", "eta": 1, "group": 2}, QUADRATIC, {"topology": RING}, "node 2 has no edge"),
        (FEDAVG, QUADRATIC, {"adversary": {"nodes": [1], "kind": "alei"}}, "did you mean 'alie'"),
    ],
)
def test_combinations_without_a_meaning_are_rejected(algorithm, problem, sections, message, tmp_path):
    """The error names the reason."""
    with pytest.raises(InputError, match=message):
        run(algorithm, problem, tmp_path, **sections)


@pytest.mark.parametrize(
    "problem",
    [
        {"kind": "module", "model": "mlp", "data": {"kind": "iris"}, "loss": "multi_margin_loss"},
        Formula(lambda i, x: torch.nn.functional.multi_margin_loss(x, torch.tensor(i % 2), p=2), 4, {"x": 2}),
    ],
    ids=["network", "formula"],
)
def test_an_operation_without_a_second_derivative_is_named(problem, tmp_path):
    """Only a method that needs Hessian products is rejected. The problem itself passes its check."""
    with pytest.raises(InputError, match=r"cannot differentiate the loss twice .*multi_margin_loss_backward"):
        run({"kind": "fednl"}, problem, tmp_path)
    report = str(testing.check(problem if isinstance(problem, Formula) else build(problem, 4, 0, Path())))
    assert "holds" in report
    assert "Hessian" not in report


class Cube(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        ctx.save_for_backward(x)
        return x**3

    @staticmethod
    def backward(ctx, slope):
        return 3 * ctx.saved_tensors[0] ** 2 * slope


class CubeOnce(Cube):
    backward = staticmethod(torch.amp.custom_bwd(once_differentiable(Cube.backward), device_type="cpu"))
    forward = staticmethod(torch.amp.custom_fwd(Cube.forward, device_type="cpu"))


class Activated(torch.nn.Linear):
    def __init__(self, activation):
        super().__init__(4, 3)
        self.activation = activation

    def forward(self, inputs):
        return self.activation(super().forward(inputs))


def formula_with(activation):
    return Formula(lambda i, x: (activation(x) + x**2).sum(), 4, {"x": 2})


def network_with(activation, **options):
    inputs = torch.linspace(-1, 1, 24).reshape(6, 4)
    return fedsim.Network(Activated(activation), (inputs, torch.arange(6) % 3), **options).problem(2, 0, Path())


@pytest.mark.parametrize("problem_with", [formula_with, network_with, partial(network_with, shortcuts=False)])
def test_a_custom_operation_has_its_second_derivative_or_is_named(problem_with):
    """torch would leave an operation with `once_differentiable` out of the product."""

    def product(activation):
        torch.manual_seed(0)
        problem = problem_with(activation)
        x = torch.linspace(0.1, 0.3, problem.dim, dtype=problem.dtype)[None]
        return problem.hessian_product(x, 1 - x, np.arange(1))

    torch.testing.assert_close(product(Cube.apply), product(lambda x: x**3))
    with pytest.raises(InputError, match="the loss uses CubeOnce, which is `once_differentiable`"):
        product(CubeOnce.apply)


@pytest.mark.slow
def test_fednl_refuses_hessians_beyond_the_memory(tmp_path):
    """Four Hessians of a million parameters have 4e12 numbers of 8 bytes."""
    file = tmp_path / "wide.svm"
    file.write_text("1 1:0.5\n-1 1000000:2\n" * 4)
    problem = {"kind": "logistic", "data": {"kind": "libsvm", "file": str(file), "task": "classification"}}
    with pytest.raises(InputError, match="fednl needs 32,000 GB for 4 Hessians of 1,000,000 parameters"):
        run({"kind": "fednl"}, problem, tmp_path / "run")


def test_a_formula_checks_its_shapes():
    """A wrong solution would be broadcast, and a vector of values would be averaged."""
    with pytest.raises(InputError, match=r"solution of shape \[2\]. Give one of \[4, 2\]"):
        Formula(lambda i, y, x: y @ x, 4, {"y": 1, "x": 1}, private=True, solution=torch.zeros(2))
    with pytest.raises(RunError, match=r"got the shape \[2\] for node 0"):
        Formula(lambda i, x: x * x, 4, {"x": 2}).loss(torch.zeros(1, 2), np.arange(4))


def test_one_number_of_records_applies_to_all_nodes():
    """The function then returns one loss for each record."""
    problem = Formula(lambda i, x: x * torch.arange(3), 4, {"x": 1}, records=3)
    assert problem.records.tolist() == [3] * 4
    assert problem.loss(torch.ones(1, 1, dtype=torch.float64), np.arange(4)).tolist() == [1] * 4


def test_a_wrong_optimum_is_not_hidden(tmp_path):
    """`suboptimality` becomes negative, and a note says why."""
    problem = Formula(lambda i, x: x @ x, 4, {"x": 2}, solution=torch.ones(2))
    result = run(FEDAVG, problem, tmp_path, record={"metrics": ["suboptimality"]})
    assert result.metrics.suboptimality.iloc[-1] == -2
    assert "optimum() is not its minimiser" in result.facts["notes"][0]


@dataclass
class Model:
    x: Rows


@dataclass(frozen=True)
class Custom(SyncAlgorithm):
    way: str

    async def start(self, x0, f, rng):
        return Model(x0)

    async def round(self, s, k, f, rng):
        x = s.x
        if self.way == "autograd":
            x = x.clone().requires_grad_()
            f.gradient(x).sum().backward()
        if self.way == "coordinates":
            for _ in range(x.shape[1]):
                x = x - 0.01 * f.gradient(x, None, rng)
            return Model(x)
        if self.way == "charged":
            f.charge(gradients=len(x))
        return Model(x - 0.01 * await Mean(f.problem.gradient(x, f.nodes)))


def test_autograd_through_the_oracle_names_hessian_products(tmp_path):
    """It would differentiate only a part of the gradient."""
    with pytest.raises(RunError, match=r"Use f\.hessian_product"):
        run(Custom("autograd"), QUADRATIC, tmp_path)


@pytest.mark.parametrize(("way", "has_note"), [("direct", True), ("charged", False), ("coordinates", False)])
def test_gradients_past_the_oracle_get_a_note(way, has_note, tmp_path):
    """Calls through the oracle, and those that the algorithm counts itself, get none."""
    notes = run(Custom(way), QUADRATIC, tmp_path).facts["notes"]
    assert any("calls problem.gradient past the oracle" in note for note in notes) == has_note


@pytest.mark.slow
def test_a_round_with_a_gradient_for_each_coordinate_has_no_certificate():
    """Its recursion needs more vectors than there are coordinates, so the search for it must end."""
    assert not testing.check(Custom("coordinates"), length=2).certificate


@pytest.mark.parametrize(
    ("answer", "algorithm", "message"),
    [
        ("[0, 0]", {"kind": "zo_rank_sgd", "eta": 0.1, "mu": 0.1, "m": 3, "k": 2}, r"client 0 returned \[0, 0\]"),
        ("[0]", {"kind": "cbo", "alpha": 1, "dt": 0.1, "sigma": 1}, "only ranks points"),
    ],
)
def test_rankings_are_checked_and_are_no_values(answer, algorithm, message, tmp_path):
    """Places from different calls cannot be compared."""
    (tmp_path / "judge.py").write_text(f"def rank(points, node):\n    return {answer}\n")
    with pytest.raises(fedsim.FedsimError, match=message):
        run(algorithm, {"kind": "ranking", "function": f"{tmp_path}/judge.py:rank", "dim": 2}, tmp_path / "run")


def test_the_loss_has_the_private_variables_of_each_node(tmp_path):
    """It is the mean of the nodes' functions at the mean of the shared parts, each with its own private part."""
    problem = Formula(lambda i, y, x: (i + 1) * x @ x + y @ x, 4, {"y": 1, "x": 1}, maximised=["y"], private=True)
    np.save(tmp_path / "start.npy", [[0.0, 1.0], [2.0, 2.0], [4.0, 3.0], [6.0, 4.0]])
    sections = {"topology": {"kind": "ring", "n": 4}, "algorithm": {"kind": "decentralized_sgd", "eta": 0.01}}
    sections |= {"start": {"kind": "given", "value": str(tmp_path / "start.npy")}, "record": {"metrics": ["loss"]}}
    result = fedsim.run(sections, problem=problem, schedule={"horizon": 1}, folder=tmp_path / "run")
    assert result.metrics["loss"][0] == (1 + 8 + 27 + 64 + 3 * 10) / 4
