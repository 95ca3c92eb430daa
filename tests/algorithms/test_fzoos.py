"""FZooS: corrections, counts, messages, participation, presets; the numbers that its experiments must show."""

from pathlib import Path

import numpy as np
import pytest
import torch
from support.played_clients import Recorded, play

import fedsim
from fedsim.algorithms.fzoos import FZooS
from fedsim.algorithms.optimisers import SGD
from fedsim.engine.streams import START, RoundDraws, Streams
from fedsim.errors import Diverged, InputError
from fedsim.problems.build import build
from fedsim.runtime.setting import RunSetting
from fedsim.surrogate.features import features
from fedsim.surrogate.history import History
from fedsim.surrogate.kernels import Kernel
from fedsim.topology.build import build as topology
from fedsim.topology.topology import Topology

SMALL = {"features": 60, "local_steps": 4, "candidates": 12, "server_candidates": 12, "server_active": 6}


def problem(n=5, dim=6, C=5.0, **more):
    return build({"kind": "synthetic_quadratic", "dim": dim, "heterogeneity": C, **more}, n, 3, Path())


def losses(p, rounds, seed=0, **parameters):
    """Return F after every round, and the player."""
    player, found = play("fzoos", p, 0, seed=seed, **parameters), []
    for r in range(rounds + 1):
        player.advance(r)
        found.append(float(p.loss(player.outputs()[:1], np.arange(p.n)).mean()))
    return np.array(found), player


class Client:
    """One client of FZooS as the paper's formulas read, in plain NumPy: full matrices, differences, inverses."""

    def __init__(self, ask, dim, scale, noise, window):
        self.ask, self.scale, self.noise, self.window = ask, scale, noise, window
        self.points, self.values = np.zeros((0, dim)), np.zeros(0)

    def query(self, points):
        self.points = np.concatenate([self.points, points])
        self.values = np.concatenate([self.values, [self.ask(x) for x in points]])

    def nearest(self, x):
        near = np.sort(np.argsort(((self.points - x) ** 2).sum(1), kind="stable")[: self.window])
        values = self.values[near]
        return self.points[near], (values - values.min()) / np.ptp(values), np.ptp(values)

    def kernel(self, a, b):
        return np.exp(-((a[:, None] - b[None]) ** 2).sum(2) / (2 * self.scale**2))

    def slopes(self, x, points):
        return -self.kernel(x[None], points).T * (x - points) / self.scale**2

    def gradient(self, x):
        points, values, spread = self.nearest(x)
        noisy = self.kernel(points, points) + self.noise * np.eye(len(points))
        return spread * self.slopes(x, points).T @ np.linalg.solve(noisy, values)

    def chosen(self, x, candidates, keep):
        points, _, _ = self.nearest(x)
        inverse = np.linalg.inv(self.kernel(points, points) + self.noise * np.eye(len(points)))
        known = [np.trace((j := self.slopes(c, points)).T @ inverse @ j) for c in candidates]
        return candidates[np.sort(np.argsort(known, kind="stable")[:keep])]

    def weights(self, x, phi):
        points, values, spread = self.nearest(x)
        matrix = phi(points / self.scale)
        return spread * np.linalg.solve(matrix @ matrix.T + self.noise * np.eye(len(points)), values) @ matrix


def from_the_paper(p, rounds, taking_part, weights, phi, T=3, scale=0.7, noise=1e-3, window=25, W=None):
    """FZooS by its sections 3 to 6: clients one after the other; draws are the run's, nothing else is.

    With a mixing matrix W, the clients mix their points and track their weights, instead of using a server.
    """
    directions, phases = phi.directions.numpy(), phi.phases.numpy()
    features = lambda z: phi.amplitude * np.cos(z @ directions.T + phases)
    slope = lambda x, w: -phi.amplitude / scale * (np.sin(directions @ x / scale + phases) * w) @ directions
    ask = lambda i, x: float(p.values(torch.from_numpy(x)[None, None], np.array([i]))[0, 0])
    x = p.start(np.arange(p.n))[0].numpy()
    clients = [Client(lambda z, i=i: ask(i, z), p.dim, scale, noise, window) for i in range(p.n)]

    def around(i, step, purpose, count, centre, radius):
        u = Streams(0).uniform(purpose, np.array([i]), step, count * p.dim).reshape(count, p.dim)
        return np.clip(centre + (2 * u - 1) * radius, 0, 1)

    for i, client in enumerate(clients):
        client.query(np.concatenate([x[None], around(i, START, "initial", 10, x, 0.01)]))
    correction = np.zeros((p.n, len(phases)))
    x = np.tile(x, (p.n, 1))
    tracker = old = np.zeros_like(correction)
    for k in range(rounds):
        who = taking_part(k)
        mean = lambda of, who=who: sum(weights[i] * of[i] for i in who) / sum(weights[i] for i in who)
        ends, own = {}, {}
        for i in who:
            z, m, v, client = x[i].copy(), 0.0, 0.0, clients[i]
            for t in range(1, T + 1):
                g = client.gradient(z) + slope(z, correction[i]) / t
                m, v = 0.9 * m + 0.1 * g, 0.999 * v + 0.001 * g * g
                z = np.clip(z - 0.01 * m / (1 - 0.9**t) / (np.sqrt(v / (1 - 0.999**t)) + 1e-8), 0, 1)
                client.query(z[None])
                if t < T:
                    client.query(client.chosen(z, around(i, k, f"candidates {t - 1}", 12, z, 0.01), 5))
            ends[i] = z
        x = np.tile(mean(ends), (p.n, 1)) if W is None else W @ np.stack([*ends.values()])
        for i in who:
            near = around(i, k, "server candidates", 12, x[i], np.abs(x[i] - ends[i]).mean() / 2)
            clients[i].query(np.concatenate([x[i][None], clients[i].chosen(x[i], near, 6)]))
            own[i] = clients[i].weights(x[i], features)
        if W is None:
            for i in who:
                correction[i] = mean(own) - own[i]
        else:
            new = np.stack([*own.values()])
            tracker = W @ (tracker + new - old)
            correction = tracker - new
            old = new
    return x, correction


@pytest.mark.slow
def test_a_run_is_that_of_the_papers_formulas():
    """Four rounds, three of five clients with weights, a moving window: points and corrections as in plain NumPy."""
    p, weights = problem(), [1.0, 2.0, 0.5, 0.0, 3.0]

    def taking_part(k):
        return np.sort(RoundDraws(Streams(0), np.arange(5), k).shared("participants").permutation(5)[:3])

    small = {**SMALL, "local_steps": 3, "window": 25, "feature_window": 25, "noise": 1e-3, "length_scale": 0.7}
    final = play("fzoos", p, 4, participants=3, weights=weights, **small).final()
    phi = features("se", 60, 6, int(final["seed"][0]))
    x, correction = from_the_paper(p, 4, taking_part, weights, phi)
    assert np.allclose(final["x"][0], x, rtol=1e-10)
    assert np.allclose(final["delta"], correction, rtol=1e-8, atol=1e-10 * np.abs(correction).max())
    assert (final["scale"] == 0.7).all()


@pytest.mark.slow
def test_a_run_on_a_ring_is_that_of_plain_loops():
    """Four rounds with two mixings in each exchange give the points and corrections of plain NumPy."""
    p = problem()
    small = {**SMALL, "local_steps": 3, "window": 25, "feature_window": 25, "noise": 1e-3, "length_scale": 0.7}
    *_, last = fedsim.steps(
        topology={"kind": "ring", "n": 5},
        problem=p,
        start={"kind": "problem"},
        algorithm={"kind": "fzoos_gossip", "gossip": 2, "feature_scale": 0.7, **small},
        schedule={"horizon": 4},
    )
    W = (np.eye(5) + np.roll(np.eye(5), 1, 0) + np.roll(np.eye(5), -1, 0)) / 3
    phi = features("se", 60, 6, int(last.state.seed))
    x, correction = from_the_paper(p, 4, lambda k: range(5), None, phi, W=W @ W)
    np.testing.assert_allclose(last.state.x, x, rtol=1e-9)
    np.testing.assert_allclose(last.state.delta, correction, rtol=1e-7, atol=1e-9 * np.abs(correction).max())


@pytest.mark.slow
def test_one_client_is_never_corrected():
    """With N = 1 the run is the same, bit for bit, for any gamma."""
    p = problem(1)
    points = [play("fzoos", p, 3, gamma=g, **SMALL).outputs() for g in (0.0, "1/t", 1.0, "learned")]
    assert all(torch.equal(points[0], x) for x in points)


def test_one_client_asks_no_point_twice():
    """Alone it ends where the server is: the points around that are drawn within `radius`."""
    p = Recorded(problem(1))
    play("fzoos", p, 2, **SMALL)
    points = torch.cat([q[0] for q in p.points])
    assert len(torch.unique(points, dim=0)) == len(points) - 2  # the server's point is the last local one


@pytest.mark.slow
def test_round_one_has_no_correction_and_round_two_departs_as_gamma_says():
    """Trajectories coincide in round 1; gamma = 0 departs at the first step of round 2, 1/t and 1 at the second."""
    asked = {}
    for gamma in (0.0, "1/t", 1.0):
        p = Recorded(problem())
        play("fzoos", p, 2, gamma=gamma, active=0, **SMALL)
        asked[gamma] = [q[0] for q in p.points if q.shape[1] == 1]  # the local iterates of client 0, in order
    none, falling, one = asked[0.0], asked["1/t"], asked[1.0]
    assert len(none) == 8
    assert all(torch.equal(a, b) and torch.equal(a, c) for a, b, c in zip(none[:4], falling[:4], one[:4], strict=True))
    assert not torch.equal(none[4], falling[4])
    assert torch.equal(falling[4], one[4])
    assert not torch.equal(falling[5], one[5])


def test_gamma_is_one_over_t():
    """The recorded lengths of a round are 1, 1/2, ..., 1/T."""
    made, seen = FZooS(local_steps=4), []
    history = History(torch.zeros(1, 2).double(), torch.zeros(1).double(), 1, None, 1e-6)
    for t in range(4):
        zero = torch.zeros(2).double()
        seen.append(made._prescribed_gamma(t, history, zero, 5))
    assert seen == [1.0, 1 / 2, 1 / 3, 1 / 4]


def test_identical_clients_with_identical_histories_are_not_corrected():
    """Equal weights leave a difference of rounding only, next to the gradient."""
    points = torch.rand(40, 5, generator=torch.Generator().manual_seed(0)).double()
    history = History(points, (points**2).sum(1), 40, None, 1e-6)
    phi = features("se", 500, 5, 3)
    part, values, spread, noise = history.normalised(points[0], None)
    own = phi.weights(part, values, 1.0, noise)[0] * spread
    mean = torch.stack([own] * 5).mean(0)
    correction = phi.gradients(points[:1], torch.ones(1).double(), (mean - own)[None])
    assert correction.norm() <= 1e-12 * history.gradient(points[0]).norm()


@pytest.mark.slow
@pytest.mark.parametrize(("more", "first", "each"), [({}, 55, 530), ({"preset": "reference_code"}, 50, 535 + 10)])
def test_counts_of_queries_and_numbers_are_exact(more, first, each):
    """11 once and 6 T + 46 per client and round, numbers dim + M + 16 up and down; the authors' code: 10, 6 T + 47."""
    p = problem(dim=3)
    player = play("fzoos", p, 0, features=40, **more)
    before = player.counts.as_dict()
    assert before["queries"] == first
    player.advance(2)
    counts = player.counts
    assert counts.queries - first == 2 * each
    numbers = 3 + 40 + (16 if not more else 2)  # joint likelihoods, or the safeguard's two values
    assert counts.bytes_up - before["bytes_up"] == counts.bytes_down - before["bytes_down"] == 2 * 5 * 8 * numbers
    assert counts.exchanges - before["exchanges"] == 2 * (4 if not more else 6)


@pytest.mark.slow
def test_messages_with_a_given_length_scale_are_point_and_weights_only():
    """dim up, M up, the same down; one exchange where nothing is asked around the server's point."""
    p = problem(dim=3)
    for more, exchanges in (({}, 4), ({"server_active": 0}, 2)):
        counts = play("fzoos", p, 3, features=40, local_steps=2, length_scale=1.0, **more).counts
        assert counts.bytes_up == counts.bytes_down == 3 * 5 * 8 * (3 + 40)
        assert counts.exchanges == 3 * exchanges


def test_the_counts_that_check_prints_are_those_of_the_run():
    """Queries and numbers per client and round, as constants."""
    p = problem(dim=3)
    made = FZooS(**SMALL).resolve(RunSetting(p, topology({"kind": "server", "n": 5}, Path())))
    queries, numbers = (c.value for c in made.constants(RunSetting(p, topology({"kind": "server", "n": 5}, Path()))))
    player = play("fzoos", p, 0, **SMALL)
    before = player.counts.as_dict()
    player.advance(1)
    assert player.counts.queries - before["queries"] == 5 * queries
    assert player.counts.bytes_up - before["bytes_up"] == 5 * 8 * numbers


def test_those_who_sit_out_keep_their_state_and_newcomers_are_sent_the_point():
    """History, difference and length scale of absent clients stay; who missed a round costs dim more down."""
    p = problem(7, dim=3)
    player = play("fzoos", p, 1, participants=3, **SMALL)
    before = {k: v.copy() for k, v in player.final().items()}
    bytes_up, bytes_down = player.counts.bytes_up, player.counts.bytes_down
    player.advance(2)
    after = player.final()
    here = after["here"][0]
    assert here.sum() == 3
    late = int((here & ~before["here"][0]).sum())
    assert late > 0
    for name in ("delta", "scale", "wide"):
        assert np.array_equal(after[name][~here], before[name][~here])
    count = before["counts"][0]
    assert np.array_equal(after["counts"][0][~here], count[~here])
    for node in np.flatnonzero(~here):
        assert np.array_equal(after["points"][node, : count[node]], before["points"][node, : count[node]])
    assert player.counts.bytes_up - bytes_up == 3 * 8 * (3 + 60 + 16)
    assert player.counts.bytes_down - bytes_down == 3 * 8 * (3 + 60 + 16) + late * 8 * 3


@pytest.mark.slow
def test_a_bounded_memory_keeps_the_newest():
    """No client keeps more than it may; the kept ones are the last that were asked."""
    p = problem(dim=3)
    final = play("fzoos", p, 4, memory=60, **SMALL).final()
    whole = play("fzoos", p, 4, window=None, **SMALL).final()
    assert final["points"].shape[1] == final["counts"].max() == 60
    assert whole["points"].shape[1] == 11 + 4 * (4 + 15 + 7)
    with pytest.raises(InputError, match="memory: got 20, but a round has 26 queries"):
        play("fzoos", p, 1, memory=20, **SMALL)


def test_a_start_at_zero_is_no_trap():
    """From x = 0 the first round already moves every coordinate."""
    p = problem()
    x = play("fzoos", p, 1, torch.zeros(5, 6).double(), **SMALL).outputs()[0]
    assert (x > 0).all()


class Flat(Recorded):
    """The same value everywhere."""

    def values(self, points, nodes):
        return torch.full(points.shape[:2], 3.0, dtype=torch.float64)


def test_a_flat_function_leaves_the_point_where_it_is():
    """Equal values give no gradient, no NaN and no step."""
    p = Flat(problem())
    x = play("fzoos", p, 2, **SMALL).outputs()[0]
    assert torch.allclose(x, p.start(np.arange(5))[0], rtol=1e-14)


@pytest.mark.slow
def test_draws_follow_from_the_seed_alone():
    """The same seed gives the same bits in any blocks, another seed other points."""
    p = problem()
    assert torch.equal(play("fzoos", p, 2, **SMALL).outputs(), play("fzoos", p, 2, block=2, **SMALL).outputs())
    assert not torch.equal(play("fzoos", p, 2, **SMALL).outputs(), play("fzoos", p, 2, seed=1, **SMALL).outputs())


def test_the_preset_sets_what_was_left_at_its_default():
    """Its traits are the authors'; what is given otherwise stays."""
    setting = RunSetting(problem(), topology({"kind": "server", "n": 5}, Path()))
    made = FZooS(preset="reference_code", gamma=1.0, length_scale=2.0).resolve(setting)
    assert (made.kernel, made.feature_kernel, made.feature_scale, made.feature_noise) == ("matern52", "se", 1.0, 0.0)
    assert (made.selection, made.clip, made.safeguard, made.repeat_query) == ("random", False, True, True)
    assert (made.gamma, made.length_scale) == (1.0, 2.0)


@pytest.mark.parametrize(
    ("parameters", "words"),
    [
        ({"active": 20, "candidates": 10}, "active: got 20. Use at most candidates = 10"),
        ({"server_active": 20, "server_candidates": 10}, "server_active: got 20. Use at most server_candidates = 10"),
        ({"gamma": "theory"}, "heterogeneity: missing. gamma: theory needs this bound"),
    ],
)
def test_parameters_that_do_not_fit_are_refused(parameters, words):
    """More active queries than candidates, and theory without its constant."""
    with pytest.raises(InputError, match=words):
        play("fzoos", problem(), 1, **parameters)


def test_lengths_of_theory_lie_between_none_and_all():
    """Corollary 2 grows with heterogeneity from 0 towards 1; Proposition 1's length is cut to [0, 1]."""
    from fedsim.surrogate.correction import best_gamma, theoretical_gamma

    points = torch.rand(30, 4, generator=torch.Generator().manual_seed(0)).double()
    history = History(points, points.sum(1), 30, None, 1e-6)
    history.kernel = Kernel("se", 1.0)
    history.gradient(points[0])
    found = [theoretical_gamma(history, points[0], G, 5, 1000) for G in (1e-6, 1.0, 1e9)]
    assert 0 < found[0] < found[1] < found[2] < 1
    omega = 4 + 2 * (2 + 1) * np.log(10)
    iota = float(((points - points[0]) ** 2).sum(1).mean())
    known = 4 * omega * iota * (np.exp(-iota / 2) / 2) ** 2 / (4 + 1e-6 * 4 / 30)
    rest = omega * 1.0 - known + 5 / 1000
    assert found[1] == pytest.approx(1 / (1 + 2 * float(history.value_range) ** 2 * rest), rel=1e-12)
    a, c = torch.tensor([1.0, 0.0]).double(), torch.tensor([2.0, 5.0]).double()
    assert best_gamma(a, c) == pytest.approx(2 / 29)
    assert best_gamma(-a, c) == 0.0
    assert best_gamma(9 * c, c) == 1.0
    assert best_gamma(a, 0 * c) == 0.0


@pytest.mark.parametrize(
    "more",
    [
        {"initial": 0, "repeat_query": True},
        {"initial": 0},
        {"memory": 26},
        {"active": 0, "server_active": 0, "memory": 4},
    ],
)
def test_a_client_without_memories_plays_on(more):
    """No design, or a memory of one round's queries: rounds start with nothing known, and end finite."""
    assert play("fzoos", problem(), 2, **{**SMALL, **more}).outputs().isfinite().all()


def test_a_run_that_leaves_the_numbers_ends():
    """Steps beyond all numbers without a box: divergence by name, where features of no number went on for ever."""
    with pytest.raises(Diverged, match="no longer finite"):
        play("fzoos", problem(), 2, clip=False, optimiser=SGD("sgd", 1e300), **SMALL)


@pytest.mark.slow
def test_raised_noise_is_in_the_record():
    """A surrogate that cannot be factored takes more noise, and the run says how often."""
    p = problem(dim=2)
    _, player = losses(p, 1, noise=1e-300, length_scale=30.0, radius=1e-9, **SMALL)
    assert player.state_metrics()["noise_raised"] > 0
    assert play("fzoos", p, 1, **SMALL).state_metrics()["noise_raised"] == 0


@pytest.mark.long
def test_small_heterogeneous_quadratics_are_solved():
    """d = 10, C = 5: F < 0.2 after 5 rounds, < 0.03 after 10, with noise of 0.01 F < 0.2 after 5."""
    found, _ = losses(problem(dim=10, seed=1234), 10, features=1000)
    assert found[5] < 0.2
    assert found[10] < 0.03
    noisy, _ = losses(problem(dim=10, seed=1234, noise=0.01), 5, features=1000, noise_level=0.01)
    assert noisy[5] < 0.2


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.long
def test_the_envelope_of_the_default():
    """d = 300, C = 5, l = 3: F(5) in [0.65, 1.05] where FedZO is in [1.9, 2.3]; F(10) > 2 with none active."""
    blind = []
    for seed in (1234, 1235):
        p = problem(dim=300, seed=seed)
        found, _ = losses(p, 5, seed, length_scale=3.0, features=3000)
        assert 0.65 < found[5] < 1.05
        zo = play("fedzo", p, 5, seed=seed).outputs()[:1]
        assert 1.9 < float(p.loss(zo, np.arange(5)).mean()) < 2.3
        found, _ = losses(p, 10, seed, active=0, server_active=0, length_scale=3.0, features=3000)
        blind.append(found[10])
    assert np.mean(blind) > 2.0


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.long
def test_strong_heterogeneity_needs_the_whole_correction():
    """C = 50: 1/t makes no progress in 15 rounds, 1 does (F < 2.2): a limit of the method that the docs name."""
    p = problem(dim=300, C=50.0, seed=1234)
    falling, _ = losses(p, 10, features=3000)
    assert falling[10] > 3.3
    whole, _ = losses(p, 15, features=5000, gamma=1.0)
    assert whole[15] < 2.2


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_reference_results_are_reproduced():
    """With the preset, C = 0.5: F within 0.1 of the reference, baselines too (FedProx 0.55); frozen at C = 50."""
    p = problem(dim=300, C=0.5, seed=1234)
    found, _ = losses(p, 5, 1234, preset="reference_code")
    assert np.allclose(found[[1, 2, 3, 5]], [2.8984, 1.7953, 1.0611, 0.2575], atol=0.1)
    frozen, _ = losses(problem(dim=300, C=50.0, seed=1234), 3, 1234, preset="reference_code")
    assert np.allclose(frozen, frozen[0], atol=0.01)
    reference = {
        ("fedzo", 2): [2.8213, 2.3683, 1.9405, 1.2123, 0.1377],
        ("scaffold_zo", 1): [2.8213, 2.4768, 2.1882, 1.6287, 0.6007],
        ("scaffold_zo", 2): [2.8213, 2.3970, 1.9880, 1.2971, 0.2128],
        ("fedprox_zo", 2): [2.8213, 2.8036, 2.7778, 2.7392, 2.6197],
    }
    for (kind, option), expected in reference.items():
        more = {"option": option} if kind == "scaffold_zo" else {}
        player, got = play(kind, p, 0, preset="reference_code", **more), []
        for r in (1, 2, 3, 5, 10):
            player.advance(r)
            got.append(float(p.loss(player.outputs()[:1], np.arange(5)).mean()))
        assert np.allclose(got, expected, atol=0.1), (kind, option, got)


@pytest.mark.slow
def test_check_leaves_the_quantities_to_the_run(tmp_path):
    """FZooS starts with queries, which `check` avoids. The run accepts its own columns and those of a cluster."""
    content = {
        "topology": {"kind": "server", "n": 2},
        "problem": {"kind": "test_function", "function": "rastrigin", "dim": 3},
        "algorithm": {"kind": "fzoos", "initial": 3, "features": 20},
        "cluster": {"compute": {"gradient_seconds": 0.1}, "links": {"upload": 10}},
        "schedule": {"horizon": 2},
    }
    run = fedsim.run(content, record={"metrics": ["noise_raised", "cluster_seconds"]}, folder=tmp_path / "right")
    assert run.last("cluster_seconds") > run.last("noise_raised") == 0
    misspelt = content | {"record": {"metrics": ["loss", "noise_risen"]}}
    assert "only the run can tell whether the method records noise_risen" in str(fedsim.check(misspelt)[0]["warnings"])
    with pytest.raises(InputError, match=r"noise_risen.*The method records noise_raised"):
        fedsim.run(misspelt, folder=tmp_path / "wrong")


@pytest.mark.parametrize(("noise", "level", "expected"), [(0.03, "auto", 0.03), (0.03, 0.0, 0.0), (0.0, "auto", 0.0)])
def test_the_surrogates_expect_the_noise_of_the_problem(noise, level, expected):
    """A number of the user wins."""
    noisy = problem(dim=3, noise=noise)
    setting = RunSetting(noisy, Topology.server(noisy.n))
    assert FZooS(noise_level=level).resolve(setting).noise_level == expected
