"""Optimisers and step sizes: torch's own, for every method, and rejected where they are misspelt."""

import pytest
import torch

import fedsim
from fedsim.algorithms.optimisers import SGD, Adam
from fedsim.api.one_pass import LARGE, descended
from fedsim.api.step_sizes import Constant, Cosine, Inverse, Listed, Polynomial, Step, largest
from fedsim.errors import InputError

HEAVY = {"momentum": 0.9, "weight_decay": 0.03}
SCENARIO = {
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "dim": 3},
    "algorithm": {"kind": "decentralized_sgd", "eta": 0.05},
    "schedule": {"horizon": 6},
}


@pytest.mark.parametrize(
    ("own", "theirs"),
    [
        (SGD(), {}),
        (SGD(**HEAVY), HEAVY),
        (SGD(nesterov=True, **HEAVY), {"nesterov": True, **HEAVY}),
        (Adam("adam", beta1=0.8, beta2=0.95), {"betas": (0.8, 0.95)}),
        (Adam("adam", weight_decay=0.3), {"weight_decay": 0.3}),
        (Adam("adamw", weight_decay=0.3), {"weight_decay": 0.3}),
    ],
    ids=lambda given: "" if isinstance(given, dict) else given.kind,
)
def test_optimisers_are_torchs(own, theirs):
    """A hundred steps end where those of torch.optim do, to 1e-12, and no argument is modified."""
    cls = {"sgd": torch.optim.SGD, "adam": torch.optim.Adam, "adamw": torch.optim.AdamW}[own.kind]
    x = torch.ones(3, 4, dtype=torch.float64)
    parameter, moments = torch.nn.Parameter(x.clone()), own.start(x)
    optimiser = cls([parameter], lr=0.03, **theirs)
    for k, g in enumerate(torch.randn(100, 3, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))):
        before = [None if v is None else v.clone() for v in (x, g, moments)]
        new = own(x, g, moments, k, 0.03)
        assert all(v is None or torch.equal(v, old) for v, old in zip((x, g, moments), before, strict=True))
        x, moments = new
        parameter.grad = g.clone()
        optimiser.step()
    assert (x - parameter.detach()).abs().max() < 1e-12


def test_schedules_are_torchs():
    """Cosine, powers, drops and warm-up follow torch's schedulers, and stay after the run's last round."""
    of, rounds = torch.optim.lr_scheduler, 20
    for own, make in (
        (Cosine(first=0.1, to=0.01), lambda o: of.CosineAnnealingLR(o, rounds, 0.01)),
        (Polynomial(first=0.1, power=2.0), lambda o: of.PolynomialLR(o, rounds, 2.0)),
        (Step(first=0.1, at=[0.5, 15], factor=0.3), lambda o: of.MultiStepLR(o, [10, 15], 0.3)),
        (Constant(first=0.1, warm_up=5), lambda o: of.LinearLR(o, 0.2, 1.0, 4)),
    ):
        optimiser = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=0.1)
        theirs = make(optimiser)
        for k in range(rounds):
            assert own.value(k, rounds) == pytest.approx(theirs.get_last_lr()[0], rel=1e-12)
            optimiser.step()
            theirs.step()
        assert own.value(rounds + 7, rounds) == own.value(rounds - 1, rounds)


def test_schedules_of_our_own():
    """A warm-up comes before any schedule; inverse powers and lists say what they give."""
    warm = [Cosine(first=0.1, warm_up=0.25).value(k, 20) for k in range(20)]
    assert warm[:6] == pytest.approx([0.02, 0.04, 0.06, 0.08, 0.1, 0.1])
    assert min(warm[5:]) == warm[-1] > 0
    assert Inverse(first=0.1, offset=3.0, power=0.5).value(9, 20) == pytest.approx(0.05)
    assert largest(SGD(step=Cosine(first=0.1, to=1.0)), 100)["step"] > 0.99  # what steps are checked by
    assert [Listed([3.0, 2.0]).value(k, 20) for k in range(3)] == [3.0, 2.0, 2.0]


@pytest.mark.parametrize(
    "kind", ["decentralized_sgd", "allreduce_sgd", "gradient_tracking", "choco_sgd", "cdproxsgt", "beer"]
)
def test_methods_take_a_schedule_and_an_optimiser(kind, tmp_path):
    """A list of equal steps changes no bit of plain steps; a schedule does, and so does momentum."""
    momentum = {"eta": 0.05, "optimiser": {"kind": "sgd", "momentum": 0.9}}
    options = [{"eta": 0.05}, {"eta": [0.05, 0.05]}, {"eta": {"kind": "cosine", "from": 0.05}}, momentum]
    runs = [
        fedsim.run({**SCENARIO, "algorithm": {"kind": kind, **more}}, folder=tmp_path / str(place)).digest
        for place, more in enumerate(options)
    ]
    assert runs[0] == runs[1]
    assert len(set(runs)) == 3


def test_momentum_and_schedule_on_nodes_are_torchs(tmp_path):
    """Where all nodes have the same objective, D-SGD with Nesterov and a schedule is torch.optim's trajectory."""
    same = {"curvatures": [[1.0, 4.0]] * 3, "centres": [[1.0, -2.0]] * 3}
    algorithm = {
        "kind": "decentralized_sgd",
        "eta": {"kind": "step", "from": 0.05, "at": [0.5], "warm_up": 2},
        "optimiser": {"kind": "sgd", "momentum": 0.9, "nesterov": True},
    }
    problem, topology = {"kind": "quadratic", **same}, {"kind": "complete", "n": 3}
    result = fedsim.run(
        topology=topology, problem=problem, algorithm=algorithm, schedule={"horizon": 8}, folder=tmp_path / "r"
    )
    x = torch.nn.Parameter(torch.zeros(2, dtype=torch.float64))
    curvature, centre = torch.tensor([1.0, 4.0]).double(), torch.tensor([1.0, -2.0]).double()
    optimiser, distances = torch.optim.SGD([x], lr=1.0, momentum=0.9, nesterov=True), [5.0]
    for step in (0.025, 0.05, 0.05, 0.05, 0.005, 0.005, 0.005, 0.005):
        optimiser.param_groups[0]["lr"] = step
        x.grad = curvature * (x.detach() - centre)
        optimiser.step()
        distances.append(float(((x.detach() - centre) ** 2).sum()))
    assert result.metrics.distance.tolist() == pytest.approx(distances, rel=1e-12)


@pytest.mark.parametrize(
    ("algorithm", "words"),
    [
        ({"eta": {"kind": "cosine", "from": 0.1, "too": 0.2}}, r"algorithm\.eta\.too: unknown key .did you mean 'to'"),
        ({"eta": {"kind": "cosin", "from": 0.1}}, r"algorithm\.eta\.kind: 'cosin' .*did you mean 'cosine'"),
        ({"eta": [0.1, -0.1]}, r"algorithm\.eta\.1: .*greater than or equal to 0"),
        ({"eta": 0.1, "optimiser": {"kind": "sgd", "step": 0.1}}, r"algorithm\.optimiser: .*step size .* is eta"),
        (
            {"eta": 0.1, "optimiser": {"kind": "sgd", "momentun": 0.9}},
            r"momentun: unknown key .did you mean 'momentum'",
        ),
        ({"eta": 0.1, "decay": {"offset": 10}}, r"algorithm\.decay: unknown key; use a schedule as step size"),
        (
            {"kind": "fedavg", "optimiser": {"kind": "sgd", "step": 1}, "server": {"kind": "sgd"}},
            "server: step is missing",
        ),
        ({"kind": "extra", "eta": 0.1, "estimator": {"kind": "saga"}}, "saga needs records, and this problem has none"),
    ],
)
def test_misspelt_schedules_and_optimisers_are_refused(algorithm, words):
    """Nothing that was given is ignored, and a key of former times names its successor."""
    with pytest.raises(InputError, match=words):
        fedsim.check({**SCENARIO, "algorithm": {"kind": "decentralized_sgd", **algorithm}})


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_a_step_in_one_pass_has_the_bits_of_two(dtype):
    """Long rows are stepped without a product in between, and end where torch's two operations do."""
    x, g = torch.randn(2, 3, LARGE, dtype=dtype, generator=torch.Generator().manual_seed(0))
    assert torch.equal(descended(x, g, 0.1), x - 0.1 * g)
    assert torch.equal(descended(x[:1].expand(3, -1), g, 0.1), x[:1] - 0.1 * g)
