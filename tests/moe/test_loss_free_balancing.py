"""Selection, rules, the exact assignment and theory of mixtures of experts, against loops and known numbers."""

import math
from itertools import combinations

import numpy as np
import pytest
import torch
from scipy.optimize import linear_sum_assignment, linprog, root
from scipy.sparse import coo_array, kron, vstack
from scipy.stats import norm

from fedsim.errors import InputError
from fedsim.moe import rules, theory
from fedsim.moe.group_limits import limited_assignment
from fedsim.moe.oracle import dual_value, exact_assignment
from fedsim.moe.rules import Balancing, updated
from fedsim.moe.selection import kept, refuse_impossible, select
from fedsim.moe.streams import offsets, to_scores


def instance(tokens, experts, seed=0, skew=1.0):
    """Return logits and scores of the reference instances."""
    rng = np.random.default_rng(seed)
    logits = rng.standard_normal((tokens, experts)) + skew * np.linspace(-1, 1, experts)[None]
    return logits, 1 / (1 + np.exp(-logits))


LOGITS, SMALL = instance(512, 8)
OPT_SMALL = 740.7730951639584


def play(rule, scores, top_k, steps, bias=None):
    """Yield (n, bias, selection) of a deterministic run."""
    experts = scores.shape[1]
    p = torch.zeros(1, 1, experts, dtype=torch.float64) if bias is None else torch.from_numpy(bias)[None, None]
    velocity = torch.zeros_like(p)
    for n in range(1, steps + 1):
        found = select(scores, p[0, 0].numpy(), top_k)
        yield n, p[0, 0].numpy().copy(), found
        p, velocity = updated(rule, p, velocity, torch.from_numpy(found.loads)[None, None], top_k, n)


def chosen(selected, experts):
    table = np.zeros((len(selected.experts), experts), bool)
    np.put_along_axis(table, selected.experts, True, axis=1)
    return table


def test_the_instance_is_the_reference_one():
    """The first row and the sum of all scores."""
    assert SMALL.sum() == pytest.approx(2030.5086453929393, rel=1e-14)
    assert SMALL[0, :2] == pytest.approx([0.294366627197, 0.300190563956], abs=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("multiply", [False, True])
@pytest.mark.parametrize(("groups", "limited"), [(1, 1), (4, 2), (4, 4), (2, 1), (8, 5)])
def test_selection_is_a_stable_sort(groups, limited, multiply):
    """The K largest, ties to the lower expert, within the groups whose two best sum highest; loads and sums agree."""
    rng = np.random.default_rng(groups * 10 + limited)
    scores = np.round(rng.random((300, 8)), 1)  # many ties
    bias = np.round(rng.normal(size=8) * 0.3, 1)
    found = select(scores, bias, 3, groups, limited, multiply)
    values = scores * (1 + bias) if multiply else scores + bias
    for i, row in enumerate(values):
        best = np.sort(row.reshape(groups, -1), axis=1)[:, ::-1][:, :2].sum(axis=1)
        allowed = np.sort(np.argsort(-best, kind="stable")[:limited])
        open_row = np.full(8, -np.inf)
        for g in allowed:
            open_row[g * (8 // groups) : (g + 1) * (8 // groups)] = row[g * (8 // groups) : (g + 1) * (8 // groups)]
        assert found.experts[i].tolist() == np.argsort(-open_row, kind="stable")[:3].tolist()
    assert found.loads.tolist() == np.bincount(found.experts.ravel(), minlength=8).tolist()
    assert found.score == pytest.approx(np.take_along_axis(scores, found.experts, 1).sum(), rel=1e-12)
    assert found.biased_score == pytest.approx(np.take_along_axis(values, found.experts, 1).sum(), rel=1e-12)


@pytest.mark.slow
def test_groups_without_a_limit_restrict_nothing_and_limits_hold():
    """M = G gives the unrestricted selection; with M < G every token touches at most M groups."""
    free = select(SMALL, np.zeros(8), 2)
    assert np.array_equal(select(SMALL, np.zeros(8), 2, 4, 4).experts, free.experts)
    limited = select(SMALL, np.zeros(8), 4, 4, 2)
    assert max(len(set(row // 2)) for row in limited.experts) == 2


def test_impossible_selections_are_refused():
    """K above E, groups that do not divide, limits above the groups or below K."""
    for given, words in [
        ((4, 5), "moe_top_k: got 5. Use at most moe_num_experts = 4"),
        ((8, 2, 3, 1), "num_expert_groups: got 3, which does not divide moe_num_experts = 8"),
        ((8, 2, 2, 3), "num_limited_groups: got 3. Use at most num_expert_groups = 2"),
        ((8, 3, 4, 1), "1 groups of 2 experts have fewer experts than moe_top_k = 3"),
    ]:
        with pytest.raises(InputError, match=words):
            refuse_impossible(*given)


GOLDEN = [
    (Balancing("sign", 1e-3), 2, "18 29 56 93 129 179 216 304", 56.441460),
    (Balancing("sign", 1e-3), 10, "21 32 59 96 130 176 213 297", 51.470474),
    (Balancing("sign", 1e-3), 100, "54 82 122 129 128 128 154 227", 11.927318),
    (Balancing("sign", 1e-3), 200, "123 128 129 128 128 132 127 129", 0.013596),
    (Balancing("sign", 1e-3), 500, "128 128 126 128 128 130 127 129", 0.001934),
    (Balancing("sign", 1e-2), 10, "50 72 110 131 134 126 163 238", 14.382192),
    (Balancing("sign", 1e-2), 200, "127 125 122 130 129 133 123 135", 0.081650),
    (Balancing("sign", 1e-2, "inv_sqrt"), 100, "109 127 129 127 128 130 129 145", 0.358109),
    (Balancing("sign", 1e-2, "inv_sqrt"), 500, " ".join(["128"] * 8), 0.0),
    (Balancing("sign", 0.1, "inv_n"), 100, "128 128 127 128 128 129 127 129", 0.002102),
    (Balancing("sign", 0.1, "inv_n"), 200, " ".join(["128"] * 8), 0.0),
    (Balancing("prop", 0.1), 2, "55 63 88 134 149 183 182 170", 15.206337),
    (Balancing("prop", 0.1), 50, " ".join(["128"] * 8), 0.0),
    (Balancing("prop", 0.1, "inv_sqrt"), 10, "120 123 131 128 131 131 129 131", 0.094786),
    (Balancing("prop", 0.3, "inv_n"), 2, "153 174 184 177 166 105 62 3", 29.757347),
    (Balancing("prop", 0.3, "inv_n"), 50, " ".join(["128"] * 8), 0.0),
]


@pytest.mark.parametrize("centred", [True, False])
@pytest.mark.parametrize(("rule", "n", "loads", "gap"), GOLDEN)
def test_golden_loads_and_gaps(rule, n, loads, gap, centred):
    """Integer loads and D - OPT at step n of the reference run; centring changes neither."""
    from dataclasses import replace

    *_, (_, bias, found) = play(replace(rule, center_bias=centred), SMALL, 2, n)
    assert " ".join(map(str, found.loads)) == loads
    assert dual_value(found.biased_score, bias, 512, 2) - OPT_SMALL == pytest.approx(gap, abs=2e-6)


def test_multiplicative_biases_are_not_centred():
    """A constant added to p changes the order of gamma (1 + p): centred or not, steps are u times the sign."""
    rule, p = Balancing("mult", 0.1), torch.zeros(1, 1, 3, dtype=torch.float64)
    assert rule.center_bias
    new, _ = updated(rule, p, p, torch.tensor([[[1, 1, 4]]]), 1, 1)
    assert new[0, 0].tolist() == [0.1, 0.1, -0.1]


def test_units_of_the_error_are_one_rule():
    """u per relative error is u/L per token and u E/K per fraction: the same loads at every step."""
    runs = [Balancing("prop", 0.1), Balancing("prop", 0.1 / 128, error_unit="tokens")]
    runs += [Balancing("prop", 0.1 * 4, error_unit="fraction")]
    traces = [[f.loads.tolist() for _, _, f in play(rule, SMALL, 2, 30)] for rule in runs]
    assert traces[0] == traces[1] == traces[2]


@pytest.mark.slow
def test_dual_bound_gap_identity_and_certificate():
    """D(p) >= OPT, D = score + sum p (A - L); all loads equal means the score is OPT."""
    for rule in (Balancing("sign", 1e-2), Balancing("prop", 0.1), Balancing("tanh", 0.05, kappa=2.0, momentum=0.5)):
        for _, bias, found in play(rule, SMALL, 2, 200):
            value = dual_value(found.biased_score, bias, 512, 2)
            assert value >= OPT_SMALL - 1e-9
            assert value == pytest.approx(found.score + bias @ (found.loads - 128), abs=1e-9)
            if (found.loads == 128).all():
                assert found.score == pytest.approx(OPT_SMALL, abs=1e-9)


@pytest.mark.slow
def test_change_of_the_lagrangian_and_the_preference_rule():
    """D rises by sum b_i - sum eps (A - L)^2, b_i >= 0; few switches mean no rise; tokens go where T2 says."""
    u, held = 1e-3, 0
    before = None
    for _, bias, found in play(Balancing("sign", u, center_bias=False), SMALL, 2, 600):
        x = chosen(found, 8)
        if before is not None:
            x0, loads0, value0 = before
            benefits = ((SMALL + bias) * (x.astype(float) - x0)).sum(axis=1)
            value = dual_value(found.biased_score, bias, 512, 2)
            drop = u * np.abs(loads0 - 128).sum()
            assert (benefits >= -1e-12).all()
            assert benefits.max() <= 2 * 2 * u + 1e-12
            assert value - value0 == pytest.approx(benefits.sum() - drop, abs=1e-9)
            if (x & ~x0).sum() <= np.maximum(loads0 - 128, 0).sum():
                held += 1
                assert value <= value0 + 1e-9
            status = np.sign(loads0 - 128)
            for i in np.flatnonzero((x != x0).any(axis=1)):
                leaving, entering = np.flatnonzero(x0[i] & ~x[i]), np.flatnonzero(x[i] & ~x0[i])
                assert all(status[a] > status[b] for a in leaving for b in entering)
        before = x, found.loads, dual_value(found.biased_score, bias, 512, 2)
    assert held > 100


def test_balance_is_absorbing():
    """At perfect balance the bias stays to the last bit: the sign of 0 is 0."""
    *_, (_, settled, found) = play(Balancing("prop", 0.1), SMALL, 2, 60)
    assert (found.loads == 128).all()
    for rule in (Balancing("sign", 1e-2), Balancing("prop", 0.3), Balancing("tanh", 0.1)):
        *_, (_, bias, _) = play(rule, SMALL, 2, 5, settled)
        assert bias.tobytes() == settled.tobytes()


@pytest.mark.slow
@pytest.mark.long
def test_limit_cycles_at_ten_thousand_steps():
    """INST-M at n = 10000: sign 1e-2 and 1e-3 leave 0.0977 and 0.0156, decaying steps leave 0.0078 or nothing."""
    _, large = instance(2048, 16)
    wanted = [
        (Balancing("sign", 1e-2), 0.0977),
        (Balancing("sign", 1e-3), 0.0156),
        (Balancing("sign", 3e-2, "inv_sqrt"), 0.0078),
        (Balancing("sign", 0.1, "inv_n"), 0.0),
        (Balancing("prop", 0.1, "inv_sqrt"), 0.0),
        (Balancing("prop", 0.3, "inv_n"), 0.0),
    ]
    for rule, maxvio in wanted:
        for _, _, found in play(rule, large, 2, 10_000):
            if (found.loads == 256).all():
                break  # perfect balance stays
        assert found.loads.max() / 256 - 1 == pytest.approx(maxvio, abs=5e-5), rule


@pytest.mark.parametrize(("tokens", "experts", "top_k"), [(48, 6, 2), (48, 6, 1), (96, 8, 2), (64, 4, 1)])
def test_the_band_of_the_sign_rule(tokens, experts, top_k):
    """u below half the smallest gap of differences: after crossing, |A - L| <= E - 1 tokens, then exact balance."""
    _, scores = instance(tokens, experts)
    gap = min(np.diff(np.sort(scores[:, a] - scores[:, b])).min() for a, b in combinations(range(experts), 2))
    target = tokens * top_k / experts
    crossed, u = np.zeros(experts, bool), 0.45 * gap
    start = exact_assignment(scores, top_k).prices
    start = start + 40 * u * np.linspace(-1, 1, experts)  # begin near the end: u is minute
    first = previous = None
    for _, bias, found in play(Balancing("sign", u), scores, top_k, 4000, start):
        error = found.loads - target
        first = np.sign(error) if first is None else first
        crossed |= (np.sign(error) != first) | (error == 0)
        assert (np.abs(error[crossed]) <= experts - 1).all()
        # The run repeats itself from the first step that leaves the bias as it is.
        if np.array_equal(bias, previous):
            break
        previous = bias
    assert (error == 0).all()


@pytest.mark.slow
def test_without_a_whole_target_the_sign_rule_never_rests():
    """T = 509: the envelope of MaxVio stays at 0.0138 (u = 1e-3) and 0.0688 (1e-2), prop reaches ceil(L)/L - 1."""
    _, scores = instance(509, 8)
    L = 509 * 2 / 8
    for rule, envelope in [(Balancing("sign", 1e-3), 0.0138), (Balancing("sign", 1e-2), 0.0688)]:
        tail = [f.loads.max() / L - 1 for n, _, f in play(rule, scores, 2, 600) if n > 400]
        assert max(tail) == pytest.approx(envelope, abs=1e-4)
    *_, (_, _, found) = play(Balancing("prop", 0.1), scores, 2, 400)
    assert found.loads.max() / L - 1 == pytest.approx(0.00589, abs=1e-5)


@pytest.mark.parametrize("skew", [0.0, 3.0])
def test_the_exact_assignment_against_a_linear_programme(skew):
    """Random instances, whole and broken targets: HiGHS finds the same value, and the bound proves it."""
    for tokens, experts, top_k, seed in [(40, 4, 2, 0), (41, 5, 2, 1), (37, 6, 3, 2), (30, 8, 1, 3), (25, 7, 6, 4)]:
        _, scores = instance(tokens, experts, seed, skew)
        found = exact_assignment(scores, top_k, rounds=5)
        low, extra = divmod(tokens * top_k, experts)
        rows = kron(coo_array(np.eye(tokens)), np.ones((1, experts)))
        columns = kron(np.ones((1, tokens)), coo_array(np.eye(experts)))
        answer = linprog(
            -scores.ravel(),
            A_eq=rows,
            b_eq=np.full(tokens, top_k),
            A_ub=vstack([columns, -columns]),
            b_ub=np.concatenate([np.full(experts, low + (extra > 0)), np.full(experts, -low)]),
            bounds=(0, 1),
            method="highs",
        )
        assert found.value == pytest.approx(-answer.fun, abs=1e-8)
        assert found.bound == pytest.approx(found.value, abs=1e-8)
        assert set(found.loads.tolist()) <= {low, low + (extra > 0)}
        assert (found.chosen.sum(axis=1) == top_k).all()


def best_of_all(scores, top_k, groups, limited):
    """Return the largest total score of all balanced assignments within the group limits, by trying every one."""
    tokens, experts = scores.shape
    low, extra = divmod(tokens * top_k, experts)
    ways = [w for w in combinations(range(experts), top_k) if len({k * groups // experts for k in w}) <= limited]
    best = {(0,) * experts: 0.0}  # by loads so far
    for row in scores:
        after = {}
        for loads, value in best.items():
            for way in ways:
                new = tuple(load + (k in way) for k, load in enumerate(loads))
                if max(new) <= low + (extra > 0):
                    after[new] = max(after.get(new, -np.inf), value + row[list(way)].sum())
        best = after
    return max(value for loads, value in best.items() if min(loads) >= low)


@pytest.mark.slow
@pytest.mark.parametrize("limits", [(6, 2, 3, 1), (6, 3, 3, 2), (4, 2, 2, 1), (8, 3, 4, 2)], ids=str)
def test_the_exact_assignment_within_group_limits(limits):
    """Against every assignment there is, on skewed scores, whole and broken targets: no better one, and it is one."""
    experts, top_k, groups, limited = limits
    for tokens in (6, 7):
        scores = np.random.default_rng(tokens).random((tokens, experts)) + np.linspace(0, 1, experts)
        found = limited_assignment(scores, top_k, groups, limited)
        assert found.value == pytest.approx(best_of_all(scores, top_k, groups, limited), abs=1e-6)
        assert found.value <= found.bound + 1e-9
        assert (found.chosen.sum(axis=1) == top_k).all()
        assert found.chosen.reshape(tokens, groups, -1).any(axis=2).sum(axis=1).max() <= limited
        assert set(found.loads.tolist()) <= {tokens * top_k // experts, -(-tokens * top_k // experts)}


@pytest.mark.slow
def test_the_exact_assignment_of_the_reference_instances():
    """The optima of the reference table, one by the assignment problem as well; prices have the table's values."""
    found = exact_assignment(SMALL, 2)
    assert found.value == pytest.approx(OPT_SMALL, rel=1e-12)
    assert found.prices == pytest.approx(
        [0.214791, 0.176056, 0.079755, 0.015276, -0.044475, -0.110633, -0.139637, -0.191133], abs=5e-3
    )  # dual prices are an interval each, by the gaps between tokens
    _, large = instance(2048, 16)
    assert exact_assignment(large, 2).value == pytest.approx(3253.8111034645335, rel=1e-12)
    assert exact_assignment(large, 1).value == pytest.approx(1696.5475622243941, rel=1e-12)
    _, wide = instance(4096, 64)
    assert exact_assignment(wide, 6).value == pytest.approx(20383.70550374647, rel=1e-11)
    _, few = instance(64, 4)
    rows, columns = linear_sum_assignment(-np.repeat(few, 16, axis=1))
    assert exact_assignment(few, 1).value == pytest.approx(np.repeat(few, 16, axis=1)[rows, columns].sum(), rel=1e-12)
    assert exact_assignment(np.ones((12, 4)), 2).value == 24  # nothing but ties


def test_baselines_of_the_reference_table():
    """Capacity, BIP, quantiles, Sinkhorn, expert choice, auxiliary and z-loss on the reference instance."""
    at_zero = select(SMALL, np.zeros(8), 2)
    for factor, dropped, ratio in [(1.0, 321, 0.7709), (1.25, 225, 0.8688), (1.5, 140, 0.9503), (2.0, 51, 1.0346)]:
        fits = kept(at_zero.experts, SMALL, math.ceil(factor * 128), "probs")
        assert (~fits).sum() == dropped
        score = (np.take_along_axis(SMALL, at_zero.experts, 1) * fits).sum()
        assert score / OPT_SMALL == pytest.approx(ratio, abs=5e-5)
    for rounds, maxvio, ratio in [(2, 0.391, 1.050), (4, 0.211, 1.031), (8, 0.109, 1.016), (14, 0.031, 1.005)]:
        found = select(SMALL, rules.integer_programme_bias(SMALL, 2, rounds), 2)
        assert (found.loads.max() / 128 - 1, found.score / OPT_SMALL) == pytest.approx((maxvio, ratio), abs=6e-4)
    for rounds, maxvio, ratio in [(2, 0.156, 1.022), (4, 0.063, 1.009), (8, 0.023, 1.003)]:
        found = select(SMALL, rules.quantile_bias(SMALL, np.zeros(8), 2, rounds), 2)
        assert (found.loads.max() / 128 - 1, found.score / OPT_SMALL) == pytest.approx((maxvio, ratio), abs=6e-4)
    for base, maxvio, ratio in [(LOGITS, 0.0625, 0.9932), (SMALL, 0.0938, 1.0045)]:
        found = select(base, rules.sinkhorn_bias(base, 100), 2)
        score = np.take_along_axis(SMALL, found.experts, 1).sum()
        assert (found.loads.max() / 128 - 1, score / OPT_SMALL) == pytest.approx((maxvio, ratio), abs=6e-5)
    taken = rules.expert_choice(SMALL, 2)
    assert (taken.sum(axis=0) == 128).all()
    assert ((taken.sum(axis=1) == 0).sum(), taken.sum(axis=1).max()) == (51, 6)
    assert SMALL[taken].sum() / OPT_SMALL == pytest.approx(1.0373, abs=5e-5)
    assert rules.aux_loss(SMALL, at_zero.loads, 2)[0] == pytest.approx(1.193384325911837, rel=1e-13)
    softmax = to_scores(LOGITS, "softmax")
    assert rules.aux_loss(softmax, at_zero.loads, 2)[0] == pytest.approx(1.404616894777987, rel=1e-13)
    assert rules.aux_loss(np.ones((16, 4)), np.full(4, 8), 2)[0] == 1.0


def test_quantiles_where_every_token_goes_everywhere():
    """K = E leaves nothing to choose: prices of quantiles and of the integer programme are 0, not infinite."""
    assert rules.quantile_bias(SMALL, np.zeros(8), 8, 4).tolist() == [0.0] * 8
    assert rules.integer_programme_bias(SMALL, 8, 4).tolist() == [0.0] * 8


def loops_of_the_integer_programme(scores, top_k, rounds):
    """Return BIP's prices, by sorting row by row and column by column."""
    tokens, experts = scores.shape
    q, place = [0.0] * experts, tokens * top_k // experts
    for _ in range(rounds):
        p = [max(0.0, sorted(row - q)[-top_k - 1]) for row in scores]
        q = [max(0.0, sorted(scores[:, k] - p)[-place - 1]) for k in range(experts)]
    return q


@pytest.mark.parametrize("score_func", ["sigmoid", "softmax", "sqrtsoftplus"])
def test_integer_programme_prices_for_every_score(score_func):
    """BIP's prices are those of plain loops, and balance softmax scores, too."""
    scores = to_scores(LOGITS[:61], score_func)
    found = rules.integer_programme_bias(scores, 2, 5)
    assert found == pytest.approx(-np.array(loops_of_the_integer_programme(scores, 2, 5)), abs=1e-15)
    before, after = (select(scores, p, 2).loads.max() for p in (np.zeros(8), found))
    assert after < 0.75 * before


def test_the_first_come_are_kept_by_position():
    """Policy `position` keeps the earliest tokens of every expert, `probs` the highest scores."""
    experts, scores = np.array([[0], [0], [0], [1]]), np.array([[0.1, 0], [0.9, 0], [0.5, 0], [0, 1.0]])
    assert kept(experts, scores, 2, "position").ravel().tolist() == [True, True, False, True]
    assert kept(experts, scores, 2, "probs").ravel().tolist() == [False, True, True, True]


@pytest.mark.parametrize(("tokens", "experts", "top_k", "hosts"), [(64, 8, 2, 4), (63, 8, 2, 4), (17, 8, 6, 4)])
def test_forced_balance_is_equal_per_expert_and_per_host(tokens, experts, top_k, hosts):
    """Loads differ by at most one, per expert and per host, also where K exceeds a host's experts."""
    parts = np.array_split(np.arange(tokens), hosts)
    made = np.concatenate([rules.forced_assignment(len(p), int(p[0]), experts, top_k, hosts) for p in parts])
    loads = np.bincount(made.ravel(), minlength=experts)
    assert np.ptp(loads) <= 1
    assert np.ptp(loads.reshape(hosts, -1).sum(axis=1)) <= 1
    assert all(len(set(row)) == top_k for row in made)


@pytest.mark.slow
def test_stale_loads_destabilise_where_predicted():
    """T = 4096: prop 0.2 rests and 0.3 swings at once; loads two steps old: 0.05 rests, 0.1 swings."""
    _, scores = instance(4096, 8)

    def tail(rate, delay, steps=120):
        rule, p = Balancing("prop", rate), torch.zeros(1, 1, 8, dtype=torch.float64)
        history, found = [], []
        for n in range(1, steps + 1):
            loads = select(scores, p[0, 0].numpy(), 2).loads
            history.append(loads)
            found.append(loads.max() / 1024 - 1)
            seen = torch.from_numpy(history[max(0, n - 1 - delay)])[None, None]
            p, _ = updated(rule, p, p, seen, 2, n)
        return max(found[-40:])

    assert tail(0.2, 0) < 0.05
    assert tail(0.3, 0) > 0.5
    assert tail(0.05, 2) < 0.05
    assert tail(0.1, 2) > 1.0
    limits = [rules.stable_rate(2, 8, 2.056, d) for d in (0, 1, 2, 4, 8)]
    assert limits == pytest.approx([0.243, 0.122, 0.075, 0.042, 0.0225], abs=5e-4)


@pytest.mark.slow
def test_floor_and_curvature():
    """Expected maxima of normals; MaxVio of fresh batches at the best fixed bias lies on the floor within 5 %."""
    assert [theory.expected_max_of_normals(n) for n in (8, 16, 64)] == pytest.approx([1.4236, 1.766, 2.344], abs=5e-4)
    rng = np.random.default_rng(1)
    prices = exact_assignment(instance(16384, 8, 3)[1], 2).prices
    seen = []
    for _ in range(300):
        logits = rng.standard_normal((512, 8)) + np.linspace(-1, 1, 8)
        seen.append(select(1 / (1 + np.exp(-logits)), prices, 2).loads.max() / 128 - 1)
    assert np.mean(seen) == pytest.approx(theory.sampling_floor(512, 8, 2), rel=0.05)
    bend = theory.curvature(instance(32768, 8, 5)[1], prices, 2)
    assert bend.largest == pytest.approx(2.056, rel=0.12)
    assert bend.variances.sum() == pytest.approx(2 * (1 - 2 / 8), rel=0.02)


def regret(rule, tokens, runs, steps, m=0.2, a=0.5, seed=0):
    """Return the mean regret after each step of E = 2, K = 1, differences uniform on [m - a, m + a], over runs."""
    rng = np.random.default_rng(seed)
    p = torch.zeros(runs, 1, 2, dtype=torch.float64)
    total, found = np.zeros(runs), np.empty(steps)
    for n in range(1, steps + 1):
        difference = rng.uniform(m - a, m + a, (runs, tokens))
        shift = (p[:, 0, 0] - p[:, 0, 1]).numpy()
        first = (difference + shift[:, None] > 0).sum(axis=1)
        delta = shift + m  # the expected loss is T delta^2 / (4 a) where |delta| < a, linear beyond
        inside = np.minimum(np.abs(delta), a)
        total += tokens * (inside**2 / (4 * a) + (np.abs(delta) - inside) / 2)
        found[n - 1] = total.mean()
        loads = torch.from_numpy(np.stack([first, tokens - first], axis=1))[:, None]
        p, _ = updated(rule, p, p, loads, 1, n)
    return found


def slope(values, shape, first):
    n = np.arange(1, len(values) + 1)[first:]
    return np.polyfit(shape(n), values[first:], 1)[0]


@pytest.mark.long
def test_regret_grows_as_predicted():
    """E = 2 closed forms: ln N for a/n, sqrt N, linear for constants, and a polynomial where a/n is too small."""
    a, T, N = 0.5, 64, 3000
    fraction = {"error_unit": "fraction"}
    # fraction units: p += c (1/2 - A/T); the difference of two biases moves twice as far, lambda_2 = 1/a
    run = lambda c, schedule, seed=0: regret(Balancing("prop", c, schedule, **fraction), T, 200, N, seed=seed)
    assert slope(run(a, "inv_n"), np.log, 100) == pytest.approx(a / 4, rel=0.15)
    assert slope(run(a, "inv_sqrt"), np.sqrt, 100) == pytest.approx(a / 4, rel=0.05)
    assert slope(run(0.1 * a, "const"), lambda n: n, 300) == pytest.approx(6.579e-3, rel=0.03)
    sign = regret(Balancing("sign", 1e-3), T, 200, N)
    assert slope(sign, lambda n: n, 500) == pytest.approx(0.3133e-3 * math.sqrt(T), rel=0.1)
    slow = run(0.25 * a, "inv_n")
    assert slow[2999] / slow[299] == pytest.approx(10**0.5, rel=0.15)
    wide = regret(Balancing("prop", a, "inv_n", **fraction), 256, 100, N)
    assert slope(wide, np.log, 100) == pytest.approx(a / 4, rel=0.2)


def shares(p, top_k=2):
    """Return `pi_k(p)` by quadrature: the chance that expert k is among the two best, scores sigmoid(N(m_k, 1))."""
    x = np.linspace(min(p), 1 + max(p), 40_001)
    inner = np.clip(x[:, None] - p, 1e-300, 1 - 1e-16)
    below = norm.cdf(np.log(inner) - np.log1p(-inner) - np.linspace(-1, 1, len(p)))
    found = []
    for k in range(len(p)):
        others = np.delete(below, k, axis=1)
        none = others.prod(axis=1)
        one = sum((1 - others[:, j]) * np.delete(others, j, axis=1).prod(axis=1) for j in range(len(p) - 1))
        best_two = none + one
        found.append(float((np.diff(below[:, k]) * (best_two[1:] + best_two[:-1]) / 2).sum()))
    return np.array(found)


def divergence(rule, star, tokens, runs, steps):
    """Return the regret of each run after each step `[runs, steps]`, without its part of mean 0.

    `f(p) - f(p*)` has the term `(A(p*) - L)'(p - p*)`: nothing on average, and nearly all of the noise.
    """
    rng, target = np.random.default_rng(tokens), tokens / 4
    p = torch.zeros(runs, 1, 8, dtype=torch.float64)
    found, loads = np.empty((runs, steps)), np.empty((runs, 1, 8), np.int64)
    for n in range(1, steps + 1):
        scores = 1 / (1 + np.exp(-rng.standard_normal((runs, tokens, 8)) - np.linspace(-1, 1, 8)))
        bias = p[:, 0].numpy()
        for run in range(runs):
            mine, best = select(scores[run], bias[run], 2), select(scores[run], star, 2)
            loads[run, 0] = mine.loads
            gap = mine.biased_score - best.biased_score - target * (bias[run] - star).sum()
            found[run, n - 1] = gap - (best.loads - target) @ (bias[run] - star)
        p, _ = updated(rule, p, p, torch.from_numpy(loads), 2, n)
    return found.cumsum(axis=1)


@pytest.mark.slow
@pytest.mark.long
def test_the_regret_of_eight_experts_is_logarithmic_and_independent_of_the_batch():
    """E = 8, K = 2, c = 1/lambda_2: the slope per ln N is below K (1 - K/E)/(2 lambda_2), as predicted, at any T."""
    star = root(lambda p: shares(np.append(p, -p.sum()))[:7] - 0.25, np.zeros(7), tol=1e-12).x
    star = np.append(star, -star.sum())
    assert shares(star) == pytest.approx(np.full(8, 0.25), abs=1e-8)  # the rest is the quadrature
    bend = np.array([(shares(star + e) - shares(star - e)) / 2e-4 for e in 1e-4 * np.eye(8)])
    eigenvalues = np.linalg.eigvalsh((bend + bend.T) / 2)[1:]
    estimated = theory.curvature(instance(2**18, 8, 5)[1], star, 2)
    assert estimated.eigenvalues == pytest.approx(eigenvalues, rel=0.08)
    c, bound = 1 / eigenvalues[0], 2 * (1 - 2 / 8) / (2 * eigenvalues[0])
    assert bound == pytest.approx(0.5457, abs=2e-4)  # the notes' 0.573 is from an estimated lambda_2 = 1.309
    predicted = theory.predicted_regret("prop", "inv_n", c, "fraction", 64, 2, estimated)
    assert predicted is not None
    rule, n, slopes = Balancing("prop", c, "inv_n", error_unit="fraction"), np.arange(1, 2001)[30:], []
    for tokens, runs in ((64, 60), (256, 25)):
        each = [np.polyfit(np.log(n), row[30:], 1)[0] for row in divergence(rule, star, tokens, runs, 2000)]
        slopes.append((np.mean(each), np.std(each) / math.sqrt(runs)))
        assert 0.42 <= slopes[-1][0] <= bound
        assert slopes[-1][0] == pytest.approx(predicted.rate, abs=4 * slopes[-1][1] + 0.02)
    (small, a), (large, b) = slopes
    assert abs(small - large) < 4 * math.hypot(a, b)


def test_predictions_have_the_closed_forms():
    """The growth laws at E = 2 are those of the closed form; too small a step is polynomial."""
    bend = theory.Curvature(2.0, 2.0, np.array([2.0]), np.array([0.5]), np.eye(2))  # a = 1/2: eigenvalue 1/a
    law = lambda *given: theory.predicted_regret(*given, 64, 1, bend)
    assert law("prop", "inv_n", 0.5, "fraction").rate == pytest.approx(0.125)
    assert law("prop", "inv_n", 1.0, "fraction").rate == pytest.approx(1 / 6)
    assert law("prop", "inv_n", 0.125, "fraction").power == pytest.approx(0.5)
    assert law("prop", "inv_sqrt", 0.5, "fraction").rate == pytest.approx(0.125)
    assert law("prop", "const", 0.05, "fraction").rate == pytest.approx(6.579e-3, rel=1e-3)
    assert law("sign", "const", 1e-3, "relative").rate == pytest.approx(2.507e-3, rel=1e-3)
    assert law("none", "const", 1e-3, "relative") is None
    slow = law("sign", "inv_n", 0.01, "relative")  # mean sign: c = u sqrt(2 T / pi) / sqrt(q (1 - q)), c lambda = 0.255
    assert slow.law == "N^power"
    assert slow.power == pytest.approx(1 - 2 * 0.02 * math.sqrt(128 / math.pi) * 2)
    decay = 2 * 0.2 * math.sqrt(128 / math.pi) * 2
    assert law("sign", "inv_n", 0.1, "relative").rate == pytest.approx(0.3133 * 8 * 0.1 * decay / (decay - 1), rel=1e-3)


@pytest.mark.slow
def test_the_predicted_regret_of_sign_steps_that_shrink_is_that_of_a_simulation():
    """With the steps 0.05 / n, the error lags behind, and the regret is 1.6 times that of settled errors."""
    bend = theory.Curvature(2.0, 2.0, np.array([2.0]), np.array([0.5]), np.eye(2))
    predicted = theory.predicted_regret("sign", "inv_n", 0.05, "relative", 63, 1, bend)
    simulated = regret(Balancing("sign", 0.05, "inv_n"), tokens=63, runs=400, steps=600, m=0.0)
    assert slope(simulated, np.log, 100) == pytest.approx(predicted.rate, rel=0.12)


def test_constant_steps_settle_mode_by_mode():
    """The rate of constant steps is a sum over eigenvalues; none from c lambda_E = 2 on, where nothing settles."""
    modes, variances = np.array([1.0, 3.0]), np.array([0.4, 0.2667])
    bend = theory.Curvature(1.0, 3.0, modes, variances, np.eye(3))
    found = theory.predicted_regret("prop", "const", 0.5, "fraction", 64, 1, bend)
    assert found is not None
    assert found.rate == pytest.approx(0.5 / 4 * (0.4 / (1 - 0.25) + 0.2667 / (1 - 0.75)))
    assert theory.predicted_regret("prop", "const", 0.67, "fraction", 64, 1, bend) is None


def test_scores_that_all_tie_have_no_curvature():
    """Saturated scores leave no gaps to count: eigenvalues 0, no error."""
    assert theory.curvature(np.ones((64, 4)), np.zeros(4), 2).eigenvalues.tolist() == [0, 0, 0]


def test_workloads_are_what_they_are_called():
    """Offsets of each named workload over experts, hosts and steps."""
    make = lambda name, step=0: offsets(name, 1.0, 16, 4, step, 8)
    assert np.flatnonzero(make("hot_experts")).tolist() == [0, 1]
    assert np.flatnonzero(make("hot_host")).tolist() == [0, 1, 2, 3]
    assert np.flatnonzero(make("spread_hot")).tolist() == [0, 4, 8, 12]
    assert np.flatnonzero(make("rotating", 8)).tolist() == [2, 3]
    assert make("burst", 1).any()
    assert not make("burst", 2).any()
    assert (make("zero_expert_host")[12:] == -20).all()
    assert not make("balanced").any()
    assert np.argmax(make("drift", 4)) == 8


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        ({"bias_rule": "sign", "momentum": 0.5}, "only bias_rule tanh has momentum"),
        ({"bias_rule": "sign", "ema": 0.5}, "only bias_rule quantile and qb average their biases"),
        ({"bias_rule": "qb", "bias_delay": 2}, "qb does not depend on loads"),
    ],
)
def test_senseless_keys_are_refused(keys, words):
    """Keys that a rule does not have are named."""
    with pytest.raises(InputError, match=words):
        rules.refuse_contradictions(Balancing(**keys))


def test_frozen_delayed_and_capped_rules():
    """Intervals, freezing and caps: no step where none is due, none beyond the cap."""
    rule = Balancing("sign", 0.1, bias_update_interval=3, bias_freeze_step=7, bias_cap=0.15)
    assert [rule.rate(n) for n in range(1, 10)] == [0, 0, 0.1, 0, 0, 0.1, 0, 0, 0]
    bias = torch.full((1, 1, 2), 0.1, dtype=torch.float64)
    new, _ = updated(rule, bias, bias, torch.tensor([[[1, 3]]]), 1, 3)
    assert new[0, 0].tolist() == pytest.approx([0.15, 0.0])


@pytest.mark.parametrize("offset", [95.0, -800.0])
def test_sinkhorn_balances_logits_beyond_the_range_of_exp(offset):
    """The bias cancels a large offset of some experts' logits: every expert gets the same share of the softmax."""
    logits = np.random.default_rng(0).standard_normal((64, 4)).astype(np.float32)
    logits[:, 2:] += offset
    bias = rules.sinkhorn_bias(logits, rounds=1500, tolerance=0.0)
    shares = torch.from_numpy(logits + bias).softmax(dim=1).mean(dim=0)
    assert shares.tolist() == pytest.approx([0.25] * 4, abs=1e-6)


@pytest.mark.parametrize("rule", ["qb", "aux_loss", "sign"])
def test_a_bias_cap_without_effect_gets_a_note(rule):
    """Only the rules that follow the loads limit their biases."""
    notes = rules.notes(Balancing(bias_rule=rule, bias_cap=0.1), "sigmoid")
    assert any("bias_cap" in note for note in notes) == (rule != "sign")


def test_host_maxvio_uses_the_hosts_of_the_workloads():
    """With 8 experts on 3 hosts, the workloads give the last host two experts, whose mean load is 6.5."""
    is_on_last_host = offsets("zero_expert_host", 1.0, experts=8, hosts=3, step=0, period=1) < 0
    loads = np.arange(8.0)
    expected = loads[is_on_last_host].mean() / loads.mean() - 1
    assert theory.load_metrics(loads[None], hosts=3)["host_maxvio"] == pytest.approx(expected)
