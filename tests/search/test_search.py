"""Random combinations of features have the properties of `properties.py`, and so have those that once failed.

Shrinking takes minutes. To shrink a failure of the number N, run `make search SEARCH="--first N --count 1"`.
"""

import copy
from functools import reduce
from operator import getitem

import pytest
import yaml
from search.explore import KINDS, compare_processes, explore
from search.properties import check_all, refusal
from search.scenarios import CLUSTER, CUSTOM, HORIZON, NOT_DRAWN, SCHEMA, VALUES, WITH_NODE_TERMS, Draft, values
from support.cases import with_each_proof_once, without_proofs
from support.launching import needs_mpi

import fedsim
from fedsim.study.timeline import timeline

# The step is coprime to the number of kinds, so that the quick test has methods of all families.
NUMBERS = [7 * k if len(KINDS) % 7 else 11 * k for k in range(len(KINDS))]
QUICK = 1
WITHOUT_PROOFS = 4
IN_ONE_PROCESS = 16


@pytest.mark.parametrize(
    "number", [*NUMBERS[:QUICK], *(pytest.param(n, marks=pytest.mark.long) for n in NUMBERS[QUICK:IN_ONE_PROCESS])]
)
def test_random_scenarios_have_all_properties(number):
    """A scenario is rejected by `check` and `run`, diverges, or ends for a reason and does not depend on the engine."""
    with without_proofs() if number in NUMBERS[:WITHOUT_PROOFS] else with_each_proof_once():
        explore(number, shrinks=False, figures_every=50)


@pytest.mark.slow
@needs_mpi
@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.long
@pytest.mark.timeout(900)  # In a new checkout, these methods also compile their kernels.
def test_random_scenarios_do_not_depend_on_the_processes(size):
    """All other methods have these properties, too, and give the same digests and metrics under mpirun."""
    outcomes = [
        outcome for number in NUMBERS[IN_ONE_PROCESS + size % 2 :: 2] if (outcome := explore(number, shrinks=False))
    ]
    assert len(outcomes) > 20
    compare_processes(outcomes, size)


def forgotten_keys(schema, section, seen):
    """Yield the dotted names of keys for which the search has neither values nor a reason."""
    if "$ref" in schema and schema["$ref"] not in seen:
        seen.add(schema["$ref"])
        yield from forgotten_keys(SCHEMA["$defs"][schema["$ref"].rpartition("/")[2]], section, seen)
    for part in schema.get("anyOf") or schema.get("oneOf") or ():
        yield from forgotten_keys(part, section, seen)
    for key, part in schema.get("properties", {}).items():
        name = f"{section.rpartition('.')[2]}.{key}"
        if not {key, name} & {"kind", *NOT_DRAWN, *VALUES}:
            yield from [name] if values(part, name).is_empty else forgotten_keys(part, name, seen)


def test_the_search_draws_every_key():
    """If the schema does not describe the values of a new key, it needs an entry in `VALUES` or `NOT_DRAWN`."""
    sections = ["algorithm", "problem", "rates", "mixing", "start", "privacy", "cluster", "record", "adversary", "keep"]
    sections += ["channel"]
    assert not {key for name in sections for key in forgotten_keys(SCHEMA["properties"][name], name, set())}


def scenario(text, **layers):
    """Return a scenario on four nodes, by default with a network that has these layers."""
    network = {"kind": "module", "model": f"{CUSTOM}:Layers", "arguments": layers, "data": {"kind": "iris"}}
    plain = {"seed": 1, "topology": {"kind": "ring", "n": 4}, "problem": network, "schedule": {"horizon": HORIZON}}
    sections = yaml.safe_load(text)
    return plain | sections | ({"cluster": CLUSTER | sections["cluster"]} if "cluster" in sections else {})


SERVER = "topology: {kind: server, n: 4}\n"
QUADRATIC = "problem: {kind: quadratic, dim: 2}\n"
LOGISTIC = "problem: {kind: logistic, l2: 0.1, data: {kind: synthetic_classification, dim: 3, samples: 12}}\n"
SGD = "algorithm: {kind: decentralized_sgd, eta: 0.03}\n"
FEDBUFF = "algorithm: {kind: fedbuff, buffer: 2, local_steps: 1, optimiser: {kind: sgd, step: 0.01}}\n"
PRIVATE = "privacy: {epsilon: 8, delta: 1.0e-5}\nalgorithm: {kind: dp_gd, eta: 0.1, clip_grad: 0.2}\n"
FINISH = {
    "checkpoint at a rounded time": scenario(
        f"{SERVER}{QUADRATIC}{FEDBUFF}cluster: {{compute: {{gradient_seconds: 0.7}}}}"
    ),
    "attributes of asynchronous clients": scenario(
        f"{SERVER}algorithm: {{kind: fedasync, local_steps: 2, optimiser: {{kind: sgd, step: 0.05}}}}\n"
        "cluster: {}\nrecord: {every: 2}\nschedule: {horizon: 6}\nseed: 74",
        counts=True,
    ),
    "dropout with svrg": scenario(
        "algorithm: {kind: gradient_tracking, eta: 0.03, batch: {size: 5}, estimator: {kind: svrg, probability: 0.4}}",
        dropout=0.3,
    ),
    "channel with absent nodes and running statistics": scenario(
        f"{SGD}cluster: {{offline: 0.3}}\nchannel: {{noise: 0.01, drop: 0.2, delay: {{max: 2}}}}", norm=True
    ),
    "dropout with absent nodes": scenario(f"{SGD}cluster: {{offline: 0.5}}", dropout=0.3),
    "saga with a batch": scenario(
        f"{LOGISTIC}algorithm: {{kind: gradient_tracking, eta: 0.01, batch: {{size: 2}}, estimator: {{kind: saga}}}}"
    ),
    "composite term on a cluster": scenario(
        f"{SGD}cluster: {{}}\nproblem: {{kind: quadratic, composite: {{kind: l1, weight: 0.1}}}}"
    ),
    "coupled programs with absent nodes": scenario(f"{SGD}cluster: {{offline: 0.3}}") | {"problem": WITH_NODE_TERMS[0]},
    "polytopes with a budget": scenario("algorithm: {kind: admm}\nstop: {dual_gradients: 14}")
    | {"problem": WITH_NODE_TERMS[1]},
    "budget below one round": scenario(f"{QUADRATIC}{SGD}cluster: {{}}\nstop: {{cluster_seconds: 0.01}}"),
    "budget that undoes a round with a deadline": scenario(
        f"{SERVER}{QUADRATIC}algorithm: {{kind: fedavg, local_steps: 2, optimiser: {{kind: sgd, step: 0.03}}}}\n"
        "cluster: {deadline: 0.15}\nstop: {gradients: 10}"
    ),
    "time limit while all clients are away": scenario(
        f"{SERVER}{QUADRATIC}algorithm: {{kind: fedavg, local_steps: 2, optimiser: {{kind: sgd, step: 0.03}}}}\n"
        "cluster: {churn: {up: 0.3, down: 1.0}}\nstop: {cluster_seconds: 0.5}\nseed: 5"
    ),
    "budget among simultaneous gradients": scenario(
        f"{QUADRATIC}algorithm: {{kind: dadao}}\ncluster: {{}}\nstop: {{gradients: 17}}"
    ),
    "prototypes in mixed precision": scenario(
        f"{SERVER}algorithm: {{kind: fedproto, local_steps: 1, optimiser: {{kind: sgd, step: 0.05}}}}\n"
        "problem: {kind: module, hidden: [3], mixed_precision: bfloat16, data: {kind: iris}}"
    ),
    "attack on a black box": scenario(f"{SGD}problem: {{kind: synthetic_quadratic, dim: 3}}\nadversary: {{nodes: 1}}"),
    "attack on compressed gossip": scenario(
        f"{QUADRATIC}algorithm: {{kind: choco_sgd, eta: 0.01, compress: {{kind: sign}}}}\n"
        "adversary: {nodes: [1], kind: alie}"
    ),
    "attack on tokens for experts": scenario(
        "algorithm: {kind: moe_training}\nadversary: {nodes: [1], strength: 0.5}\n"
        "problem: {kind: byte_language, sequence: 4, validation: 2, d_model: 4, heads: 1, d_dense: 4, d_expert: 2}"
    ),
    "attack on an asynchronous server": scenario(
        f"{SERVER}{QUADRATIC}{FEDBUFF}cluster: {{}}\nadversary: {{nodes: [1], kind: ipm}}"
    ),
    "private with absent clients": scenario(f"{SERVER}{LOGISTIC}{PRIVATE}cluster: {{offline: 0.5}}"),
    "noise of each client, with absent clients": scenario(
        f"{SERVER}{QUADRATIC}privacy: {{epsilon: 8, delta: 0.01, unit: user, trust: local}}\n"
        "algorithm: {kind: dp_fedavg, eta: 0.1, clip_model: 0.2}\ncluster: {offline: 0.5}"
    ),
    "private, with a budget that ends at a checkpoint": scenario(
        f"{SERVER}{LOGISTIC}{PRIVATE}record: {{every: 2}}\nstop: {{messages: 24}}"
    ),
    "adom+ with lost exchanges": scenario(f"{QUADRATIC}algorithm: {{kind: adom_plus}}\ncluster: {{loss: 0.3}}"),
    "best model outside of a constraint": scenario(
        f"{SGD}keep: {{best: loss}}\ncluster: {{offline: 0.9}}\n"
        "problem: {kind: module, hidden: [3], composite: {kind: non_negative}, data: {kind: iris}}"
    ),
    "rare metric at the end of a run that is extended": scenario(
        f"{QUADRATIC}{SGD}record: {{every: 1, intervals: {{loss: 2}}}}"
    ),
    "budget that ends just after a checkpoint": scenario(f"{QUADRATIC}{SGD}stop: {{gradients: 13}}"),
    "function values that miss a deadline": scenario(
        f"{SERVER}{QUADRATIC}algorithm: {{kind: fedzo, local_steps: 2, estimator: {{kind: sphere, directions: 3}}}}\n"
        "cluster: {deadline: 0.35}\nstop: {queries: 90}"
    ),
    "adam without participants": scenario(
        f"{SERVER}{QUADRATIC}algorithm: {{kind: diloco, local_steps: 2, optimiser: {{kind: adamw, step: 0.01}},"
        " participants: 1}"
    ),
}
REJECTED = {
    "a Poisson batch can have a single record": scenario(
        "algorithm: {kind: decentralized_sgd, eta: 0.03, batch: {size: 4, kind: poisson}}", norm=True
    ),
    "saga needs gradients of single records": scenario(
        "algorithm: {kind: gradient_tracking, eta: 0.03, estimator: {kind: saga}}", norm=True
    ),
    "sarah samples single records": scenario(
        "algorithm: {kind: gradient_tracking, eta: 0.03, estimator: {kind: sarah}}", norm=True
    ),
    "problem.local: ": scenario(
        "algorithm: {kind: dlm, eta: 0.03}\nproblem: {kind: module, hidden: [3], local: ['*2*'], data: {kind: iris}}"
    ),
    "optimiser.step: this key is missing": scenario("algorithm: {kind: fednova, optimiser: {kind: sgd}}"),
    "has no loss": scenario(
        "algorithm: {kind: randomised_gossip}\nproblem: {kind: router_scores, tokens: 48, moe_num_experts: 12}"
    ),
    "Use gradient_seconds": scenario(
        "problem: {kind: consensus}\nalgorithm: {kind: randomised_gossip}\ncluster: {compute: {sample_seconds: 0.01}}"
    ),
    "black box without gradients": scenario(f"{SGD}problem: {{kind: attack, hidden: [3], data: {{kind: iris}}}}"),
    "exact needs gradients": scenario(
        f"{SERVER}algorithm: {{kind: fedzo, estimator: {{kind: exact}}, repeat_query: true}}\n"
        "problem: {kind: attack, hidden: [3], data: {kind: iris}}"
    ),
    # No node takes part in the first round.
    "Use fzoos, fedzo or another": scenario(
        f"{SGD}problem: {{kind: attack, hidden: [3], data: {{kind: iris}}}}\ncluster: {{offline: 0.8}}"
    ),
    "'stationarity' has no meaning": scenario(
        f"{SERVER}algorithm: {{kind: fedzo}}\nrecord: {{metrics: [stationarity], step: 0.1}}\n"
        "problem: {kind: attack, hidden: [3], data: {kind: iris}}"
    ),
    "noise of absent clients": scenario(
        f"{SERVER}{LOGISTIC}{PRIVATE.replace('8,', '8, trust: secagg,')}cluster: {{offline: 0.5}}"
    ),
    "depends on secrets": scenario(
        f"{SERVER}{LOGISTIC}{PRIVATE.replace('8,', '8, relation: zero_out,').replace('dp_gd', 'dp_sgd')}"
        "cluster: {churn: {up: 1, down: 1}}"
    ),
    "wrong point if nodes miss rounds": scenario(
        f"{QUADRATIC}algorithm: {{kind: adom_plus}}\ncluster: {{offline: 0.3}}"
    ),
}


@pytest.mark.long
@pytest.mark.parametrize("name", FINISH)
def test_combinations_that_are_easy_to_break_finish(name):
    """Each of them is accepted, and has all properties."""
    with with_each_proof_once():
        assert refusal(FINISH[name]) is None
        assert check_all(Draft(FINISH[name], []))


@pytest.mark.slow
def test_growth_with_a_schedule_and_a_second_step_size_is_explained(tmp_path):
    """The advice cannot divide a schedule."""
    growing = scenario(f"{QUADRATIC}algorithm: {{kind: lead, eta: {{kind: inverse, from: 30}}, gamma: 1.0}}")
    with pytest.raises(fedsim.Diverged, match="grew from"):
        fedsim.run(growing, folder=tmp_path)


@pytest.mark.slow
@needs_mpi
@pytest.mark.long
def test_these_combinations_do_not_depend_on_the_processes():
    """They give the same digests and metrics in three processes."""
    compare_processes([check_all(Draft(one, [])) for one in FINISH.values()], 3)


@pytest.mark.parametrize("reason", REJECTED)
def test_check_rejects_what_would_fail_in_the_run(reason):
    """The message of `check` gives the reason."""
    assert reason in refusal(REJECTED[reason])


@pytest.mark.slow
def test_a_run_whose_start_meets_its_stop_rejects_what_check_rejects(tmp_path):
    """It simulates no round, but the error of its first round is reported."""
    sections = REJECTED["problem.local: "] | {"stop": {"consensus": 1e-3}}
    with pytest.raises(fedsim.FedsimError, match="graph's Laplacian"):
        fedsim.run(sections, folder=tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("clocks", [{}, {"cluster": CLUSTER}])
def test_a_budget_between_two_events_ends_at_one_time(clocks, tmp_path):
    """It does not matter whether an observation lies between the last allowed event and the first one that is not."""
    sections = scenario(f"{LOGISTIC}algorithm: {{kind: gossip_sgd, step: 0.01}}\nstop: {{samples: 30}}") | clocks
    rarely, often = (
        fedsim.run(sections | {"record": {"every": every}}, folder=tmp_path / str(every)) for every in (5, 0.004)
    )
    assert rarely.digest == often.digest
    assert rarely.metrics["time"].iloc[-1] == often.metrics["time"].iloc[-1]


@pytest.mark.slow
def test_a_timeline_continues_beyond_rounds_that_all_nodes_miss(tmp_path):
    """No time passes in the first three rounds, which it shows by default."""
    fedavg = "algorithm: {kind: fedavg, local_steps: 1, optimiser: {kind: sgd, step: 0.03}}\n"
    absent = scenario(f"{SERVER}{QUADRATIC}{fedavg}cluster: {{offline: 0.98}}") | {"schedule": {"horizon": 60}}
    result = fedsim.run(absent, folder=tmp_path)
    assert result.metrics["cluster_seconds"][3] == 0
    assert timeline(tmp_path, out=tmp_path / "timeline.svg")


def test_a_budget_below_one_round_is_noted(tmp_path):
    """The run has one row, and says that it has simulated nothing."""
    result = fedsim.run(FINISH["budget below one round"], folder=tmp_path)
    assert result.metrics["round"].tolist() == [0]
    assert any("before its first round" in note for note in result.facts["notes"])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changing", "rounds"), [({"cluster": CLUSTER | {"loss": 0.3}}, 450), ({"mixing": {"kind": "matchings"}}, 250)]
)
def test_adom_plus_converges_on_changing_graphs(changing, rounds, tmp_path):
    """It reaches the exact minimiser, although no two rounds need have the same edges."""
    sections = scenario("problem: {kind: quadratic, dim: 2, condition: 2}\nalgorithm: {kind: adom_plus}") | changing
    result = fedsim.run(sections | {"schedule": {"horizon": rounds}, "record": {"every": rounds}}, folder=tmp_path)
    first, last = result.metrics["distance"]
    assert last < 1e-8 * first


@pytest.mark.slow
def test_absent_clients_add_nothing_to_a_release_and_change_no_epsilon(tmp_path):
    """Only present clients compute and send, and the privacy loss is that of the run with all clients."""
    absent = FINISH["private with absent clients"]
    some, everyone = (
        fedsim.run(absent | {"cluster": cluster}, folder=tmp_path / name).metrics.iloc[-1]
        for name, cluster in (("some", absent["cluster"]), ("all", CLUSTER))
    )
    assert 0 < some["gradients"] < everyone["gradients"]
    assert some["bytes_up"] / some["gradients"] == everyone["bytes_up"] / everyone["gradients"]
    assert some["epsilon"] == everyone["epsilon"]


@pytest.mark.slow
def test_a_byzantine_client_of_an_asynchronous_server_sends_the_forged_update(tmp_path):
    """With the strength -1, a flipped sign is the honest update. With +1, the server's model moves elsewhere."""
    sections = FINISH["attack on an asynchronous server"]
    honest, twice_flipped, flipped = (
        fedsim.run({**sections, "adversary": attack}, folder=tmp_path / str(number)).model()
        for number, attack in enumerate((None, {"nodes": [1], "strength": -1.0}, {"nodes": [1]}))
    )
    assert twice_flipped == pytest.approx(honest, abs=1e-14)
    assert flipped != pytest.approx(honest, abs=1e-4)


UNUSED = {
    "cluster.loss": scenario(f"{QUADRATIC}algorithm: {{kind: ef21, eta: 0.03}}\ncluster: {{loss: 0.3}}"),
    "schedule.node_rates": scenario(
        f"{QUADRATIC}algorithm: {{kind: randomised_gossip}}\nschedule: {{horizon: 1, node_rates: [1, 2, 3, 4]}}"
    ),
    "problem.hidden": scenario(f"{SGD}problem: {{kind: module, model: softmax, hidden: [3], data: {{kind: iris}}}}"),
    "problem.noise": scenario(f"{SGD}problem: {{kind: synthetic_quadratic, dim: 3, noise: 0.1}}"),
    "problem.partition.unseen": scenario(
        f"{SERVER}algorithm: {{kind: fedzo, local_steps: 1}}\nproblem: {{kind: metric_optimisation, hidden: [3],"
        " iterations: 5, data: {kind: iris}, partition: {kind: iid, held_out: 0.2, unseen: 1}}"
    ),
    "record.scores": scenario(f"{SGD}record: {{scores: {{cost: '{CUSTOM}:cost'}}}}"),
}


@pytest.mark.slow
@pytest.mark.parametrize("key", UNUSED)
def test_a_key_without_an_effect_has_a_note(key, tmp_path):
    """The run has the numbers that it has without the key, and only the run with the key has the note."""
    without = copy.deepcopy(UNUSED[key])
    *path, last = key.split(".")
    del reduce(getitem, path, without)[last]
    one, other = (fedsim.run(s, folder=tmp_path / str(k)) for k, s in enumerate((UNUSED[key], without)))
    assert one.metrics.drop(columns="wall_seconds").equals(other.metrics.drop(columns="wall_seconds"))
    assert [note.startswith(key) for note in {*one.facts["notes"]} - {*other.facts["notes"]}] == [True]


@pytest.mark.slow
def test_centralised_training_has_a_timeline_and_the_note_on_a_budget(tmp_path):
    """Its single node has the commands and notes of all other runs."""
    pooled = scenario(f"{LOGISTIC}algorithm: {{kind: centralised, optimiser: {{kind: sgd, step: 0.1}}}}\ncluster: {{}}")
    assert timeline(fedsim.run(pooled, folder=tmp_path / "a").folder, out=tmp_path / "timeline.svg")
    stopped = fedsim.run(pooled, stop={"samples": 1}, folder=tmp_path / "b")
    assert any("before its first round" in note for note in stopped.facts["notes"])


@pytest.mark.slow
@needs_mpi
def test_centralised_training_resumes_in_several_processes():
    """Every process continues from the saved model, although a checkpoint lists it as that of the first client."""
    scenario = {
        "name": "s",
        "topology": {"kind": "server", "n": 7},
        "problem": {
            "kind": "logistic",
            "l2": 0.1,
            "data": {"kind": "synthetic_classification", "dim": 3, "samples": 12},
        },
        "algorithm": {"kind": "centralised", "local_steps": 2, "optimiser": {"kind": "sgd", "step": 0.05}},
        "schedule": {"horizon": 6},
        "record": {"every": 2},
        "seed": 20,
    }
    outcome = check_all(Draft(scenario, []))
    compare_processes([outcome, outcome], 2)  # The second one is resumed.
