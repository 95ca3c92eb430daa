"""Certificates: proofs hold, failures come with an example, and errors name what is not supported."""

import json
from dataclasses import dataclass, replace
from fractions import Fraction

import numpy as np
import pytest
from support.runs import final_result, prepared_run

import fedsim
from fedsim import Mix, Rows, SyncAlgorithm
from fedsim.certify.answer import certify, write
from fedsim.certify.case import read
from fedsim.certify.certificate import proves
from fedsim.certify.recursion import extract
from fedsim.certify.scenarios import Constants, cases, from_numbers, quadratics
from fedsim.certify.tuning import tuned, with_gap
from fedsim.compression import Compression, compressed
from fedsim.errors import InputError


@dataclass
class TwoRows:
    x: Rows
    w: Rows


@dataclass(frozen=True)
class SVL(SyncAlgorithm):
    """Sundararajan, Van Scoy & Lessard, arXiv 1907.05448, with delta = 1 and gamma = 1 + beta."""

    kind, paper, provenance = "svl", "arXiv 1907.05448", "paper"
    alpha: float
    beta: float

    async def start(self, x0, f, rng):
        return TwoRows(x0, 0 * x0)

    async def round(self, s, k, f, rng):
        v = s.x - await Mix(s.x)
        x = s.x + self.beta * s.w - self.alpha * f.gradient(s.x - v) - (1 + self.beta) * v
        return TwoRows(x, s.w - v)


@dataclass(frozen=True)
class WrongExtra(SyncAlgorithm):
    """EXTRA with its correction added where it is to be subtracted."""

    kind, paper, provenance = "wrong", "none", "reconstruction"
    eta: float

    async def start(self, x0, f, rng):
        return TwoRows(x0, 0 * x0)

    async def round(self, s, k, f, rng):
        mixed = await Mix(s.x)
        return TwoRows(mixed - self.eta * f.gradient(s.x) + s.w, s.w + (s.x - mixed) / 2)


def by_numbers(kind, numbers, **keys):
    """Return a scenario on a complete graph, whose Laplacian some methods go by in place of a mixing matrix."""
    content = from_numbers({"kind": kind, **keys}, numbers)
    if kind in ("msda", "admm"):
        del content["mixing"]
    return content


def case(kind, L=10, mu=1, span=(-0.8, 0.8), changing=False, composite=False, **keys):
    """Return the case of a method by numbers; without a span the nodes have a server."""
    name = kind if isinstance(kind, str) else f"{__file__}:{kind.__name__}"
    content = by_numbers(name, Constants(L, mu, None, span, composite), **keys)
    return read(prepared_run(content), changing)


@pytest.mark.slow
@pytest.mark.parametrize(("kappa", "sigma", "beta", "published"), [(10, 0.8, 0.2, 0.94283), (100, 0.5, 0.5, 0.98020)])
def test_published_rates(kappa, sigma, beta, published):
    """The certificate of SVL on networks that change is the rate that its authors publish."""
    svl = case(SVL, L=kappa, span=(-sigma, sigma), changing=True, alpha=1 - published, beta=beta)
    assert float(1 - svl.speed()) == pytest.approx(published, abs=3e-5)


@pytest.mark.parametrize(
    ("method", "span", "rate"),
    [
        ({"kind": "extra", "eta": 0.0595}, (-0.8, 0.8), 0.9405),
        ({"kind": "nids", "eta": 0.18}, (-0.5, 0.5), 0.8532),
        ({"kind": "lead", "eta": 0.18, "compress": {"kind": "identity"}}, (-0.5, 0.5), 0.8532),
        ({"kind": "dproxsgt", "eta": 0.03, "composite": True}, (0, 0.8), 0.97),
        ({"kind": "scaffold", "local_steps": 2, "optimiser": {"kind": "sgd", "step": 0.02}}, None, 0.9604),
    ],
    ids=lambda value: value["kind"] if isinstance(value, dict) else "",
)
def test_rates_are_tight(method, span, rate):
    """Networks, servers, a prox: the worst instance found is as slow as the certificate, but for a ten-thousandth."""
    answer = certify(case(span=span, **method))
    assert answer.case.minimiser_is_fixed_point
    assert answer.worst_growth <= 1 - answer.speed
    assert answer.worst_growth == pytest.approx(rate, abs=1e-4)
    assert 1 - answer.speed == pytest.approx(rate, abs=1e-4)


@pytest.mark.slow
def test_nesterovs_momentum():
    """MSDA's certificate is faster than `sqrt(1 - sqrt(mu/L))`, which its momentum is known for."""
    assert 1 - np.sqrt(1 / 100) < 1 - case("msda", L=100).speed() < np.sqrt(1 - np.sqrt(1 / 100))


def second_moments(p, curvatures):
    """Return how fast the expected squared distance falls on quadratics: exactly, by the generator of all moments.

    Nodes' z and zt, whose sums stay 0, are seen without their means.
    """
    table, n = p.algorithm.dynamics(p.setting), p.topology.n
    k, whole = table.k, np.eye(n * table.k)

    def jump(change):
        return np.kron(whole + change, whole + change) - np.eye(len(whole) ** 2)

    flow = np.kron(np.eye(n), table.flow)
    generator = np.kron(flow, whole) + np.kron(whole, flow)
    for node, curvature in enumerate(curvatures):
        own = np.eye(n)[node]
        reads = np.kron(own, curvature * table.point + table.residual)
        generator += jump(np.outer(np.kron(own, table.gradient_jump), reads))
    for (i, j), rate in zip(p.topology.edges, p.setting.rates, strict=True):
        apart = np.eye(n)[i] - np.eye(n)[j]
        generator += rate * jump(np.outer(np.kron(apart, table.gossip_jump), np.kron(apart, table.message)))
    sums = np.stack([np.kron(np.ones(n), np.eye(k)[v]) for v in (4, 5)])
    kept = np.linalg.svd(sums)[2][2:]
    return -np.linalg.eigvals(np.kron(kept, kept) @ generator @ np.kron(kept, kept).T).real.max()


@pytest.mark.long
def test_dadao_by_events():
    """DADAO's certificate is faster than its theorem, and within a per cent of what quadratics do in expectation."""
    scenario = {
        "topology": {"kind": "path", "n": 2},
        "problem": {"kind": "quadratic", "dim": 1, "curvatures": [1, 10], "centres": [[1], [-1]]},
        "algorithm": {"kind": "dadao"},
        "schedule": {"horizon": 1},
    }
    p = prepared_run(scenario)
    speed = float(read(p).speed(digits=3))
    assert speed > 1.4 * p.algorithm.guarantee(p.setting).rate
    slowest = min(second_moments(p, curvatures) for curvatures in ([1, 1], [10, 10], [1, 10], [3, 10]))
    assert 0.99 * slowest < speed < slowest


@pytest.mark.long
def test_compressed_messages():
    """BEER is certified for every compressor of a contraction: as fast as its step allows where much is kept."""
    answer = certify(case("beer", span=(0, 0.5), eta=0.005, gamma=0.5, compress={"kind": "natural"}))
    assert (1 - answer.speed) == pytest.approx(0.995, abs=1e-5)
    assert "messages that keep delta = 0.875" in answer.text()


def compression_errors(algorithm, dim):
    """Return the argument, the value and delta of each compression in a later round."""
    scenario = quadratics(algorithm, [1, 10, 10], np.full((3, 3), 1 / 3), dim)
    run = prepared_run(scenario)
    _, later = extract(run.algorithm, run.problem)
    return [(o.argument.tolist(), o.value.tolist(), o.delta) for o in later.operators if o.kind == "error"]


@pytest.mark.parametrize("kind", ["lead", "beer"])
def test_a_short_model_is_compressed_like_a_long_one(kind):
    """The natural compressor keeps 7/8 of any vector, so the recursion does not depend on the dimension."""
    algorithm = {"kind": kind, "eta": 0.01, "gamma": 0.5, "compress": {"kind": "natural"}}
    errors = compression_errors(algorithm, dim=3)
    assert errors == compression_errors(algorithm, dim=100)
    assert {delta for _, _, delta in errors} == {0.875}


@dataclass(frozen=True)
class CompressedGradients(SyncAlgorithm):
    """A method that leaves out the sizes of the tensors when it compresses."""

    compress: Compression

    async def start(self, x0, f, rng):
        return TwoRows(x0, 0 * x0)

    async def round(self, s, k, f, rng):
        return TwoRows(await Mix(s.x) - 0.1 * compressed(self.compress, f.gradient(s.x), rng).dense, s.w)


def test_the_quality_of_a_compressor_is_that_for_the_real_model():
    """A compressor that keeps 20 of 200 entries has delta = 0.1, also if the method does not pass the sizes."""
    algorithm = {"kind": f"{__file__}:CompressedGradients", "compress": {"kind": "top_k", "k": 20}}
    assert [delta for _, _, delta in compression_errors(algorithm, dim=200)] == [0.1]


@pytest.mark.long
def test_another_gap_replaces_a_single_eigenvalue():
    """A case that starts from the complete graph gets the rate of the new gap, also after its step has changed."""
    complete = case("gradient_tracking", span=(0, 0), eta=0.002)
    sparse = with_gap(complete, 0.2)
    expected = case("gradient_tracking", span=(-0.8, 0.8), eta=0.002)
    assert float(sparse.speed()) == pytest.approx(float(expected.speed()), rel=1e-3)
    # This step diverges on a network with the new gap, but not on the complete graph.
    assert complete.with_parameter("eta", 0.03).speed() is not None
    assert sparse.with_parameter("eta", 0.03).speed() is None


@pytest.mark.slow
def test_gaps_without_a_certificate_do_not_end_the_figure_or_the_advice(monkeypatch):
    """CHOCO-SGD reaches the minimiser only if `gamma (1 - eigenvalue)` is 1, so other networks are left out."""
    from fedsim.certify import answer, pictures

    compress = {"kind": "top_k", "ratio": 0.9}
    monkeypatch.setattr(pictures, "GAPS", (0.5, 0.2))
    complete = case("choco_sgd", span=(0, 0), eta=0.01, gamma=1, compress=compress)
    assert np.isnan(list(pictures._tuned_rounds_by_gap(complete, "eta"))).tolist() == [True, True]
    negative = case("choco_sgd", span=(-0.25, -0.25), eta=0.01, gamma=0.8, compress=compress)
    assert not any("lazy" in advice for advice in answer._certified_instead(negative))


@pytest.mark.long
def test_a_run_diverges_as_foretold(tmp_path):
    """Where a method is said to diverge, `fedsim run` shows it on the instance, at the rate that was said."""
    tracking = certify(case("gradient_tracking", eta=0.03))
    assert tracking.speed is None
    assert tracking.worst_growth == pytest.approx(1.4917, abs=1e-3)
    assert "Diverges for some problem" in tracking.text()
    assert any("lazy" in advice for advice in tracking.advice)
    result = final_result(fedsim.run, write(tracking, tmp_path / "worst.yaml"), folder=tmp_path / "run")
    distance = result.metrics["distance"].to_numpy()
    assert (distance[-1] / distance[-11]) ** (1 / 20) == pytest.approx(tracking.worst_growth, rel=1e-3)


@pytest.mark.long
def test_a_wrong_sign_is_caught():
    """EXTRA with one sign wrong has no certificate at any step, and an instance that shows why."""
    answer = certify(case(WrongExtra, eta=0.01))
    assert answer.speed is None
    assert answer.worst_growth > 1
    assert not answer.advice


@pytest.mark.slow
def test_what_ends_beside_the_minimiser_is_told_so():
    """D-PSGD contracts, but to a point that depends on its step; gradient tracking to the minimiser."""
    answer = certify(case("decentralized_sgd", eta=0.1))
    assert (1 - answer.speed) == pytest.approx(0.9, abs=1e-4)
    assert "to a neighbourhood of the minimiser" in answer.text()


def test_a_proof_is_of_its_rate():
    """Multipliers that prove a rate prove neither a smaller one, nor the same for steeper functions."""
    from fedsim.certify.certificate import _blocks
    from fedsim.certify.semidefinite import Solver

    needed = case("nids", eta=0.1, span=(-0.5, 0.5)).proof_inequalities()
    theta = Solver().solve(_blocks(needed.in_floats(), 0.09))
    assert proves(needed, Fraction(9, 100), theta)
    assert not proves(needed, Fraction(11, 100), theta)
    assert not proves(replace(needed, assumptions=replace(needed.assumptions, L=Fraction(40))), Fraction(9, 100), theta)


@pytest.mark.parametrize(
    ("method", "why"),
    [
        ({"kind": "dproxsgt", "eta": 0.1, "batch": {"size": 2}}, "Remove batch"),
        ({"kind": "dproxsgt", "eta": 0.1, "clip": 1.0}, "not one linear recursion"),
        ({"kind": "choco_sgd", "eta": 0.1}, "does not converge to the minimiser"),
        ({"kind": "fedavg", "span": None, "optimiser": {"kind": "adam"}}, "not one linear recursion"),
        ({"kind": "fedavg", "span": None, "participants": 2, "optimiser": {"kind": "sgd", "step": 0.1}}, "random"),
    ],
    ids=lambda value: value["kind"] if isinstance(value, dict) else "",
)
def test_what_has_no_certificate_is_refused(method, why):
    """For an unsupported method, the error names the part that is not supported."""
    with pytest.raises(InputError, match=why):
        case(**method)


@pytest.mark.parametrize(
    ("sections", "why"),
    [
        ({"algorithm": {"kind": "extra", "eta": [0.05] * 20 + [0.04]}}, "algorithm.eta changes during the run"),
        ({"algorithm": {"kind": "extra", "eta": {"kind": "cosine", "from": 0.05}}}, "algorithm.eta changes"),
        ({"topology": {"kind": "star", "n": 5}, "algorithm": {"kind": "admm"}}, "Use a regular graph"),
        ({"topology": {"kind": "star", "n": 5}, "algorithm": {"kind": "lt_admm", "eta": 0.02}}, "Use a regular graph"),
        ({"adversary": {"nodes": [3], "kind": "ipm", "strength": 2}}, "Remove adversary"),
    ],
    ids=["list", "schedule", "admm", "lt_admm", "adversary"],
)
def test_what_differs_between_rounds_or_nodes_is_refused(sections, why):
    """One linear recursion for all rounds and nodes is certified: not steps that fall late, not nodes that differ."""
    scenario = {
        "topology": {"kind": "ring", "n": 5},
        "problem": {"kind": "quadratic", "dim": 2},
        "algorithm": {"kind": "extra"},
        "schedule": {"horizon": 50},
        **sections,
    }
    with pytest.raises(InputError, match=why):
        read(prepared_run(scenario))


@pytest.mark.long
def test_a_proof_may_need_the_past():
    """K-GT with five local steps is proved at a step of the order that its paper names, K eta = 1 / (2 L)."""
    assert float(case("k_gt", eta=0.01, span=(0, 0.8)).speed(digits=2)) == pytest.approx(0.049, abs=1e-3)


@pytest.mark.slow
def test_a_list_of_equal_steps_is_one_step():
    """What is certified for a step holds where a scenario lists it for every round."""
    assert case("extra", eta=[0.05] * 100).speed() == case("extra", eta=0.05).speed()


def test_numbers_stand_for_a_network_only_where_it_is_a_mixing_matrix():
    """Methods that go by gossip rates or a Laplacian are certified for the graph of a scenario."""
    for kind, why in (
        ("dadao", "communication rates. Give a scenario"),
        ("msda", "Laplacian of a graph. Give a scenario"),
    ):
        with pytest.raises(InputError, match=why):
            cases([kind], Constants(10, 1, 0.5))


@pytest.mark.slow
def test_admm_is_as_slow_as_proved():
    """ADMM's solves are implicit gradients: a run on the flattest functions is as slow as its certificate."""
    player = prepared_run(by_numbers("admm", Constants(1, 1, 0.5))).runner()
    player.start()
    player.advance(30)
    early = player.outputs().mean().clone()
    player.advance(31)
    middle = player.outputs().mean().clone()
    player.advance(32)
    rate = float((player.outputs().mean() - middle) / (middle - early))
    assert rate == pytest.approx(1 - float(case("admm", span=(-0.5, 0.5)).speed()), abs=2e-4)


@pytest.mark.slow
def test_command(tmp_path, monkeypatch, capsys):
    """`fedsim certify` takes methods with numbers, says what it proved of each, and replaces no file unasked."""
    from fedsim.cli.main import app

    monkeypatch.chdir(tmp_path)
    (tmp_path / "worst-extra.yaml").write_text("mine")
    arguments = ["certify", "extra", "nids", "eta=0.05", "--L", "10", "--mu", "1", "--eigenvalues", "-0.2", "0.8"]
    app(arguments, standalone_mode=False)
    said = capsys.readouterr().out
    assert said.count("Contracts by 0.95001 a round in the long run, for every problem with L = 10 and mu = 1") == 2
    assert {place.name for place in tmp_path.iterdir()} == {f"worst-{n}.yaml" for n in ("extra", "extra-2", "nids")}
    assert (tmp_path / "worst-extra.yaml").read_text() == "mine"
    with pytest.raises(InputError, match="give a scenario, or a method with --L"):
        cases(["extra"], Constants(), False)
    with pytest.raises(InputError, match="Remove these options"):
        cases(["scenario.yaml"], Constants(L=1), False)


@pytest.mark.long
def test_the_best_step_is_found():
    """`--tune eta` ends where a slower and a faster step are both worse: EXTRA at sigma = 0.8 near 0.06."""
    best, speed = tuned(case("extra", eta=0.3), "eta")
    assert best.value("eta") == pytest.approx(0.06, rel=0.05)
    assert float(speed) == pytest.approx(0.06, abs=1e-3)


@pytest.mark.slow
def test_json_has_the_tuned_value_and_nothing_else_follows_it(tmp_path, monkeypatch, capsys):
    """The name of a figure goes to stderr. The search and the drawing, which take seconds, have their own tests."""
    from fedsim.cli.main import app

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("fedsim.certify.tuning.tuned", lambda given, key: (case("extra", eta=0.05), None))
    monkeypatch.setattr("fedsim.certify.pictures.draw", lambda cases, key, file: [file])
    numbers = ["--L", "10", "--mu", "1", "--sigma", "0.8"]
    app(["certify", "extra", *numbers, "--tune", "eta", "--plot", "rate.png", "--json"], standalone_mode=False)
    printed = capsys.readouterr()
    assert json.loads(printed.out)["tuned"] == {"eta": 0.05}
    assert "rate.png" in printed.err


@pytest.mark.long
def test_check_and_pictures_show_the_certified_rate(tmp_path):
    """`fedsim check` prints what is proved for a scenario, and `fedsim plot --certified` draws it as a slope."""
    from fedsim.cli.main import app
    from fedsim.study.check import as_text

    scenario = {
        "topology": {"kind": "ring", "n": 4},
        "problem": {"kind": "quadratic", "dim": 2},
        "algorithm": {"kind": "nids", "eta": 0.1},
        "schedule": {"horizon": 20},
    }
    assert "contracts by 0.90001 a round" in as_text(fedsim.check(scenario)[0])
    fedsim.run(scenario, folder=tmp_path / "run")
    out = tmp_path / "slope.svg"
    for cost in ("round", "communications"):
        app(["plot", str(tmp_path / "run"), "--against", cost, "--certified", "--out", str(out)], standalone_mode=False)
        assert "theoretical rate" in out.read_text()


GRAPHS = [
    {"kind": "ring", "n": 7},
    {"kind": "torus", "rows": 3, "columns": 3},
    {"kind": "random_regular", "n": 8, "degree": 3},
    {"kind": "star", "n": 6},
    {"kind": "random_geometric", "n": 10, "radius": 0.6},
]


@pytest.mark.long
@pytest.mark.parametrize(
    ("method", "graphs"),
    [
        ({"kind": "extra"}, GRAPHS),
        ({"kind": "nids"}, GRAPHS),
        ({"kind": "gradient_tracking", "eta": 0.04}, GRAPHS[2:]),
        ({"kind": "lead", "eta": 0.1, "compress": {"kind": "identity"}}, GRAPHS[2:]),
        ({"kind": "k_gt", "eta": 0.02, "local_steps": 2}, GRAPHS[2:]),
        ({"kind": "decentlam", "eta": 0.02, "momentum": 0.5}, GRAPHS[2:]),
        ({"kind": "qg_dsgdm", "eta": 0.02, "momentum": 0.5}, GRAPHS[2:]),
        ({"kind": "admm", "penalty": 0.5}, GRAPHS[:3]),
    ],
    ids=lambda value: value["kind"] if isinstance(value, dict) else "",
)
def test_no_run_beats_a_certificate(method, graphs):
    """On random problems and graphs no run is slower than what was proved for their constants and eigenvalues."""
    for seed, graph in enumerate(graphs):
        random = {"kind": "quadratic", "dim": 3, "condition": 8}
        scenario = {"seed": seed, "topology": graph, "problem": random, "algorithm": method}
        prepared = prepared_run({**scenario, "schedule": {"horizon": 600}})
        proved, player, models = read(prepared), prepared.runner(), []
        player.start()
        for until in (20, 60, 600):
            player.advance(until)
            models.append(player.outputs().clone())
        early, late = (float((x - models[-1]).norm()) for x in models[:2])
        assert late > 1e-10
        assert (late / early) ** (1 / 40) <= 1 - float(proved.speed(digits=3)) + 1e-3
        assert proved.minimiser_is_fixed_point == (float((models[-1] - prepared.problem.optimum()).norm()) < 1e-5)


@dataclass(frozen=True)
class LateMixing(SyncAlgorithm):
    """Decentralised gradient descent, whose first two rounds do not mix."""

    kind, paper, provenance = "late_mixing", "none", "reconstruction"
    eta: float
    first_mixing: int

    async def start(self, x0, f, rng):
        return TwoRows(x0, 0 * x0)

    async def round(self, s, k, f, rng):
        mixed = await Mix(s.x) if k >= self.first_mixing else s.x
        return TwoRows(mixed - self.eta * f.gradient(s.x), s.w)


@pytest.mark.slow
def test_first_rounds_without_mixing_do_not_change_the_rate():
    """The rate is that of the later rounds."""
    late, at_once = (case(LateMixing, span=(0, 0.5), eta=0.05, first_mixing=k).speed() for k in (2, 0))
    assert float(late) == pytest.approx(float(at_once), rel=1e-6)
    assert float(late) == pytest.approx(0.05, abs=1e-3)
