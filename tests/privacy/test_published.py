"""All that a protecting run publishes is covered: its accuracy, the total of its study, and its exported tensors."""

import json
import re
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import torch
from dp_accounting import GaussianDpEvent, PoissonSampledDpEvent, get_sigma_gaussian
from dp_accounting import NeighboringRelation as Relation
from dp_accounting.pld import PLDAccountant
from support.clinic import RANGES, patients, scenario
from support.launching import cli, launch, needs_mpi
from support.runs import prepared_run

import fedsim
from fedsim.api.privacy import Clip
from fedsim.engine.features.noise import Noise
from fedsim.report.page import write
from fedsim.results.folder import write_facts

PLAIN = {"algorithm": {"kind": "dp_gd", "eta": 0.5, "clip_grad": 1.0}, "schedule": {"horizon": 2}}
HELD_OUT = {"held_out": 0.25}
TEST_ROWS = np.random.RandomState(0).permutation(600)[:150]  # as in scikit-learn


@pytest.fixture(autouse=True)
def in_folder_with_table(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    patients().to_csv("t.csv", index=False)


@pytest.fixture
def without_noise(monkeypatch):
    monkeypatch.setattr(Noise, "common_normal", lambda self, purpose, step, count: np.zeros((1, count)))


def exported(folder):
    assert cli("export", folder, "m.pt", cwd=Path()).returncode == 0
    return json.loads(Path("m.pt.privacy.json").read_text())


def lines_of(folder):
    return [json.loads(line) for line in (folder / "ledger.jsonl").read_text().splitlines()]


def epsilon_of(events, delta=1e-6):
    accountant = PLDAccountant(Relation.ADD_OR_REMOVE_ONE)
    for event in events:
        accountant.compose(event)
    return accountant.get_epsilon(delta)


# The covered accuracy


@pytest.mark.parametrize(("trust", "n_noises"), [("central", 1), ("secagg", 3), ("local", 3)])
def test_the_accuracy_is_the_count_of_right_answers_and_adds_no_epsilon(without_noise, trust, n_noises):
    result = fedsim.run(scenario(data=HELD_OUT, privacy={"trust": trust}) | PLAIN)
    tests = patients().iloc[TEST_ROWS]
    score = result.facts["covered_accuracy"]
    assert score["value"] == pytest.approx(np.mean(np.asarray(result.predict(tests)) == tests.ill), abs=1e-4)
    of_count = get_sigma_gaussian(1, 1e-6) * n_noises**0.5
    assert score["deviation"] == pytest.approx(
        of_count / 150 * (1 + (2 * score["value"] - 1) ** 2 / 3) ** 0.5, rel=1e-3
    )
    assert (score["records"], result.facts["privacy"]["epsilon"]) == (150, pytest.approx(1))
    assert exported(result.folder)["covered_accuracy"] == score
    assert "covered accuracy on 150 held-out records" in write(result.folder).read_text(encoding="utf-8")


@pytest.mark.parametrize(("n_right", "n_labelled"), [(75, 150), (80, 100)])
def test_the_accuracy_has_noise_of_its_deviation(n_right, n_labelled):
    values = []
    p = prepared_run(scenario(data=HELD_OUT) | PLAIN)
    runner = p.runner()
    runner.start()
    runner.advance(2)
    guard = runner.feature("guard")
    for _ in range(1000):
        guard.ledger.accuracy = None
        values.append(guard.release_accuracy(n_right, n_labelled, 150, "model"))
    accuracies = [one["value"] for one in values]
    assert np.std(accuracies) == pytest.approx(np.mean([one["deviation"] for one in values]), rel=0.15)
    assert np.mean(accuracies) == pytest.approx(n_right / n_labelled, abs=0.01)


def test_a_right_a_wrong_and_an_unlabelled_record_differ_by_the_sensitivity_of_a_count(without_noise):
    runner = prepared_run(scenario(data=HELD_OUT) | PLAIN).runner()
    runner.start()
    runner.advance(2)
    guard, released = runner.feature("guard"), []
    guard.noise.rounded = lambda noisy, deviations: released.append(noisy) or noisy
    for n_right, n_labelled in (71, 101), (70, 101), (70, 100):
        guard.ledger.accuracy = None
        guard.release_accuracy(n_right, n_labelled, 150, "model")
    assert torch.pdist(torch.cat(released)).tolist() == pytest.approx([1, 1, 1])


@pytest.mark.parametrize(
    "run",
    [
        scenario(data={"test_file": "other.csv"}) | PLAIN,
        scenario(kind="least_squares", label="days", data=HELD_OUT) | PLAIN,
        scenario(data=HELD_OUT, privacy={"secure_noise": False}) | PLAIN,
        scenario(data=HELD_OUT, privacy={"unit": "user"})
        | PLAIN
        | {"algorithm": {"kind": "dp_fedavg", "eta": 0.1, "clip_model": 1.0}},
    ],
)
@pytest.mark.slow
def test_only_a_split_of_single_classified_records_has_an_accuracy(run):
    patients(50).to_csv("other.csv", index=False)
    assert "covered_accuracy" not in fedsim.run(run).facts


@pytest.mark.parametrize("kind", ["logistic", "module"])
@pytest.mark.parametrize("cells", [{"age": 1e39, "dose": -1e39}, {"ill": 0}, {"ill": 1}])
@pytest.mark.slow
def test_a_changed_held_out_record_moves_the_count_by_at_most_one(without_noise, kind, cells):
    """Without ranges, 1e39 is infinite in the numbers of a network."""
    scores = []
    for changes in ({}, cells):
        table = patients().assign(age=lambda t: (t.age - 60) / 10, dose=lambda t: (t.dose - 200) / 30)
        table.loc[TEST_ROWS[3], [*changes]] = [*changes.values()]
        table.to_csv("t.csv", index=False)
        data = HELD_OUT | {"ranges": {"ward": RANGES["ward"]}, "normalise": "none"}
        scores.append(fedsim.run(scenario(kind=kind, data=data) | PLAIN).facts["covered_accuracy"])
    assert abs(scores[0]["value"] - scores[1]["value"]) * 150 <= 1.01
    assert scores[0]["value"] > 0.5


@pytest.mark.slow
def test_an_ignored_label_adds_nothing_and_keeps_the_size(without_noise):
    features = np.random.default_rng(0).normal(size=(600, 2))
    labels = (features[:, 0] > 0).astype(int)
    labels[TEST_ROWS[:50]] = -100
    np.savez("t.npz", X=features[:, :, None], y=labels)
    Path("own.py").write_text("from torch import nn\n\nnet = lambda: nn.Sequential(nn.Flatten(), nn.Linear(2, 2))\n")
    problem = {"kind": "module", "model": "own.py:net", "data": {"kind": "npz", "file": "t.npz", **HELD_OUT}}
    score = fedsim.run(scenario() | PLAIN, problem=problem, schedule={"horizon": 10}).facts["covered_accuracy"]
    assert score["records"] == 150
    assert 0.5 < score["value"] <= 100.01 / 150


def test_a_run_that_fails_after_its_accuracy_draws_no_second_one():
    save = "fedsim.runtime.observing.saved_models.ModelSaver.save_final"
    with mock.patch(save, side_effect=InterruptedError), pytest.raises(InterruptedError):
        fedsim.run(scenario(data=HELD_OUT) | PLAIN, checkpoint={"every": 1}, folder="out")
    before = lines_of(Path("out"))
    score = fedsim.resume("out").facts["covered_accuracy"]
    assert lines_of(Path("out")) == before
    assert score.items() <= before[-1]["accuracy"].items()


@needs_mpi
@pytest.mark.slow
@pytest.mark.parametrize(("file", "kind"), [("t.csv", "logistic"), ("site{node}.csv", "module")])
def test_several_ranks_release_one_accuracy(file, kind):
    for node, part in enumerate(np.array_split(np.arange(600), 3)):
        patients().iloc[part].to_csv(f"site{node}.csv", index=False)
    Path("s.yaml").write_text(
        json.dumps(scenario("diff2_gd", kind, data=HELD_OUT | {"file": file}, privacy={"epsilon": 500}))
    )
    launched = launch("mpi", 2, "run", "s.yaml", "--folder", "out", "--no-plot", cwd=Path())
    assert launched.returncode == 0, launched.stderr
    result = fedsim.load("out")
    score = result.facts["covered_accuracy"]
    assert (score["records"], score["value"]) == (150, pytest.approx(result.last("test_accuracy"), abs=0.005))
    assert sum("accuracy" in line for line in lines_of(Path("out"))) == 1


# The total of a study


@pytest.mark.long
@pytest.mark.parametrize("has_one_split", [True, False])
def test_the_total_counts_the_accuracies(has_one_split):
    """Sampling makes the trainings compose better than the accuracies."""
    run = scenario(data=HELD_OUT, privacy={"relation": "zero_out"}) | {"schedule": {"horizon": 10}}
    run["algorithm"] = {"kind": "dp_sgd", "eta": 0.5, "clip_grad": 1.0, "batch_rate": 0.02}
    others = {"algorithm.eta": 0.1} if has_one_split else {"problem.data.held_out_seed": 1}
    study = fedsim.run(run, variants={"a": {}, "b": others})
    lines = [line for one in study.runs for line in lines_of(one.folder)[1:]]
    accuracies = [GaussianDpEvent(line["accuracy"]["z"]) for line in lines if "accuracy" in line]
    trainings = [PoissonSampledDpEvent(line["rate"], GaussianDpEvent(line["z"])) for line in lines if "z" in line]
    assert epsilon_of(accuracies) > epsilon_of(trainings) + 0.05
    expected = epsilon_of(accuracies if has_one_split else accuracies + trainings)
    assert exported(study.runs[0].folder)["study"]["epsilon"] == pytest.approx(expected, abs=0.01)


def test_the_page_of_one_seed_states_the_total_of_its_study():
    """Three releases with the deviation s compose to one with s / sqrt(3)."""
    study = fedsim.run(scenario() | PLAIN | {"seeds": 3})
    page = write(study.runs[0].folder).read_text(encoding="utf-8")
    stated = re.search(r"its study: \(([\d.]+), 1e-06\)-DP for all 3 private runs", page)
    assert float(stated[1]) == pytest.approx(
        epsilon_of([GaussianDpEvent(get_sigma_gaussian(1, 1e-6) / 3**0.5)]), abs=0.01
    )


@pytest.mark.slow
def test_an_export_states_the_total_with_other_deltas_the_weakest_trust_and_the_plain_runs():
    run = scenario(privacy={"trust": "local"}) | PLAIN | {"sweep": {"algorithm.eta": [0.1, 0.5]}}
    fedsim.sweep(run | {"privacy": {"epsilon": 1, "delta": 1e-5}}, folder="out")
    fedsim.sweep(run | {"privacy": run["privacy"] | {"relation": "zero_out"}, "name": "other"}, folder="out")
    study = fedsim.sweep(run, variants={"private": {}, "plain": {"privacy": None}}, folder="out")
    facts = exported(study.runs[0].folder)
    sigmas = [get_sigma_gaussian(1, delta) for delta in (1e-5, 1e-5, 1e-6, 1e-6)]
    total = facts["study"]
    assert facts["privacy"]["epsilon"] == pytest.approx(1)
    assert total["epsilon_of_private_runs"] == pytest.approx(epsilon_of(map(GaussianDpEvent, sigmas)), abs=0.01)
    assert (total["trust"], total["unprotected_runs"], len(total["omitted_variants"])) == ("central", 2, 2)
    text = " ".join(facts["statement"])
    for part in ("plain", "the total omits", "a person has one record", "spends the budget again"):
        assert part in text
    assert "samples" not in facts["costs"]
    assert "epsilon_by_worker" not in facts["privacy"]


@pytest.mark.parametrize(
    ("sections", "step"),
    [
        ({"sweep": {"algorithm.eta": [0.1, 1]}, "select": {"metric": "loss"}}, "select"),
        ({"privacy": {"epsilon": 1, "delta": 1e-6, "relation": "add_remove"}}, "relation: add_remove"),
    ],
)
def test_an_export_of_an_earlier_run_with_a_step_that_is_now_refused_has_no_guarantee(sections, step):
    with mock.patch("fedsim.runtime.protection.refuse_uncovered_steps"):
        fedsim.run(scenario() | PLAIN | sections, folder="out")
    for file in (*Path("out").rglob("run.json"), *Path("out").rglob("study.json")):
        facts = json.loads(file.read_text()) | {"format": 1}
        facts.get("non_private", {})["steps"] = []
        facts.get("privacy", {}).pop("steps", None)
        write_facts(file, facts)
    assert exported("out")["statement"][0].startswith(f"no guarantee, because of {step}")
    assert f"<h1>no guarantee, because of {step}" in write(Path("out")).read_text(encoding="utf-8")


# Networks


class Watching(torch.nn.Linear):
    largest = 0.0

    def forward(self, inputs):
        if self.training:
            self.largest = max(self.largest, float(inputs.max()))
        return super().forward(inputs)

    def get_extra_state(self):
        return torch.tensor(self.largest)

    def set_extra_state(self, state):
        self.largest = float(state)


def by_users(model, **keys):
    clients = [(torch.full((8, 3), 77.0) + torch.arange(8)[:, None], torch.arange(8) % 2) for _ in range(3)]
    run = scenario(privacy={"unit": "user"}) | {"problem": fedsim.Network(model, clients=clients, **keys)}
    return run | {"algorithm": {"kind": "dp_fedavg", "eta": 0.1, "clip_model": 0.1}, "schedule": {"horizon": 1}}


@pytest.mark.parametrize("node", [[], ["--node", "0"]])
def test_an_export_only_takes_the_trained_vector_from_the_run(node):
    result = fedsim.run(by_users(Watching(3, 2)))
    assert cli("export", result.folder, "m.pt", *node, cwd=Path()).returncode == 0
    assert float(torch.load("m.pt").get("_extra_state", 0)) == result.model().largest == 0


@pytest.mark.slow
def test_a_local_buffer_that_training_changes_is_refused():
    model = torch.nn.Sequential(torch.nn.BatchNorm1d(3, affine=False), torch.nn.Linear(3, 2))
    run = by_users(model, local=["BatchNorm1d"])
    with pytest.raises(fedsim.InputError, match=r"(?s)buffers of the model .* privacy\.secure_noise: false"):
        fedsim.run(run)
    assert fedsim.run(run, privacy=run["privacy"] | {"secure_noise": False}).status == "finished"


def with_dropout(is_secure):
    """Return an oracle on which record i of a node only has gradients in the columns 20 i to 20 i + 19."""
    features = torch.eye(4).repeat_interleave(20, dim=1).repeat(3, 1).double()
    model = torch.nn.Sequential(torch.nn.Dropout(0.5), torch.nn.Linear(80, 1, bias=False)).double()
    clients = [(rows, torch.full((4, 1), 100.0).double()) for rows in features.split(4)]
    run = scenario(privacy={"secure_noise": is_secure}) | PLAIN | {"problem": fedsim.Network(model, clients=clients)}
    runner = prepared_run(run).runner()
    runner.start()
    return runner._oracles[0]


def test_each_record_has_its_own_secret_mask_which_also_gives_its_norm():
    x = torch.zeros(3, 80, dtype=torch.float64)
    first, second = (with_dropout(is_secure=True).clipped(x, Clip(1.0)).view(12, 20) for _ in range(2))
    assert (4 * first).norm(dim=1).tolist() == pytest.approx([1] * 12)
    assert len({tuple(row) for row in (torch.cat([first, second]) != 0).tolist()}) >= 23


def test_a_sampled_record_does_not_shift_the_masks_of_the_others():
    from fedsim.engine.clipped_gradients import clipped_means

    x = torch.zeros(3, 80, dtype=torch.float64)
    weights = np.ones((3, 4))
    of_all = clipped_means(with_dropout(is_secure=False), x, Clip(1.0), None, weights, None)
    weights[:, 0] = 0
    of_others = clipped_means(with_dropout(is_secure=False), x, Clip(1.0), None, weights, None)
    assert torch.equal(of_all[:, 20:], of_others[:, 20:])


# Arithmetic


@pytest.mark.parametrize(
    ("method", "trust"), [("dp_gd", "central"), ("dp_gd", "secagg"), ("dp_gd", "local"), ("dp_gossip", "pairwise")]
)
def test_every_noisy_value_lies_on_a_public_grid(method, trust):
    runner = prepared_run(scenario(method, privacy={"trust": trust}, n=4)).runner()
    guard, seen = runner.feature("guard"), []
    guard.audit_callbacks.append(lambda request, rows: seen.append((rows.copy(), guard.deviations(request))))
    runner.start()
    runner.advance(2)
    assert len(seen) == 6
    for rows, deviations in seen:
        steps = rows / 2 ** (np.floor(np.log2(deviations))[:, None] - 10)
        assert (steps == steps.round()).all()


@pytest.mark.slow
def test_no_metric_ends_a_protecting_run():
    features = np.random.default_rng(0).uniform(0, 1, (400, 1))
    counts = np.exp(1 + features[:, 0]).round()
    features[3] = 9999
    problem = {"kind": "linear", "loss": "poisson", "data": (features, counts, {"bias": True, "task": "regression"})}
    result = fedsim.run(scenario() | PLAIN, problem=problem, schedule={"horizon": 30}, record={"every": 1})
    assert result.metrics["loss"].max() > 1e100
    assert (result.status, result.facts["privacy"]["releases"]) == ("finished", 30)


# Studies and delta


@pytest.mark.slow
@pytest.mark.parametrize(("epsilon", "winner"), [(100, "trained"), (1e-4, None)])
def test_a_study_ranks_by_the_covered_accuracy_and_names_a_leader_only_beyond_the_noise(without_noise, epsilon, winner):
    variants = {"idle": {"algorithm": {"kind": "dp_gd", "eta": 1e-9, "clip_grad": 1e-9}}, "trained": {}}
    study = scenario(data=HELD_OUT, privacy={"epsilon": epsilon}) | {"variants": variants, "schedule": {"horizon": 20}}
    result = fedsim.run(study)
    answer = fedsim.answer(result)
    assert answer.summary()["panels"][0]["winner"] == winner
    assert ("equal within their noise" in str(answer)) == (winner is None)
    accuracies = {run.variant: run.facts["covered_accuracy"]["value"] for run in result.runs}
    headings, rows = answer.table(answer.views[0])
    assert headings[:3] == ["variant", "covered accuracy", "epsilon"]
    assert [float(cells[0].split()[0]) for _, cells in rows] == pytest.approx(
        sorted(accuracies.values())[::-1], abs=1e-3
    )
    assert "No epsilon covers them" in str(fedsim.compare(result))
    assert "By the final" not in write(result.folder, metrics=True).read_text(encoding="utf-8")


@pytest.mark.slow
def test_a_large_delta_is_refused_unless_the_run_is_a_simulation_or_stored_whose_exports_name_it():
    with pytest.raises(fedsim.InputError, match=r"privacy\.delta: 0\.002 is too large.*1/600"):
        fedsim.run(scenario(privacy={"delta": 0.002}) | PLAIN)
    simulation = fedsim.run(scenario(privacy={"delta": 0.002, "secure_noise": False}) | PLAIN)
    stored = fedsim.run(scenario() | PLAIN)
    write_facts(
        stored.folder / "run.json", stored.facts | {"format": 2, "notes": ["privacy.delta = 0.01 is too large"]}
    )
    for result in simulation, stored:
        assert "delta is too large" in str(exported(result.folder)["statement"])
