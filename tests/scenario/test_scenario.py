"""Scenario files: what they expand to, and one report of everything that is wrong."""

import json
from pathlib import Path

import numpy as np
import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st
from support.cases import with_each_proof_once

import fedsim
from fedsim.components.parse import read_value, read_yaml
from fedsim.errors import InputError
from fedsim.scenario.load import load_study
from fedsim.scenario.overrides import override

SCENARIOS = sorted((Path(__file__).parents[2] / "scenarios").rglob("*.yaml"))

GOOD = """
name: good
seed: 4
topology: {kind: ring, n: 5}
problem: {kind: quadratic, dim: 3}
algorithm: {kind: dadao}
schedule: {horizon: 10}
"""


def write(folder, text):
    file = folder / "s.yaml"
    file.write_text(text)
    return file


def mistakes(folder, text, **options):
    with pytest.raises(InputError) as found:
        load_study(write(folder, text), **options)
    return str(found.value)


def test_defaults_are_filled_in(tmp_path):
    """A short file resolves to a whole scenario: schedule kind, record, engine and start are there."""
    run = load_study(write(tmp_path, GOOD)).runs[0]
    assert (run.seed, run.data_seed, run.name) == (4, 4, "good")
    assert run.schedule == {"horizon": 10, "kind": "poisson"}
    assert run.start["kind"] == "zeros"
    assert run.record["output"] == "flowed"


def test_the_resolved_file_is_the_same_scenario(tmp_path):
    """The scenario.yaml that a run leaves behind loads to the same digest."""
    run = load_study(write(tmp_path, GOOD), overrides=["algorithm.gamma=0.1"]).runs[0]
    again = load_study(write(tmp_path, run.to_yaml())).runs[0]
    assert again.digest() == run.digest()


def test_a_scenario_as_windows_and_web_pages_have_it_is_the_same(tmp_path):
    """UTF-16, Windows line ends and no-break spaces change nothing."""
    wanted = load_study(write(tmp_path, GOOD)).runs[0].digest()
    (tmp_path / "s.yaml").write_bytes(GOOD.replace(": ", ":\xa0").replace("\n", "\r\n").encode("utf-16"))
    assert load_study(tmp_path / "s.yaml", overrides=["name=good"]).runs[0].digest() == wanted


def test_variants_and_seeds_expand_to_runs_with_the_same_data(tmp_path):
    """Two variants and three seeds are six runs; graph and data keep the file's seed."""
    text = GOOD + "seeds: 3\nvariants:\n  a: {rates.kind: uniform}\n  b c: {rates.kind: sdp}\n"
    study = load_study(write(tmp_path, text))
    assert [(r.variant, r.seed) for r in study.runs] == [(v, s) for v in ("a", "b c") for s in (4, 5, 6)]
    assert {r.data_seed for r in study.runs} == {4}
    assert [r.folder for r in study.runs][3] == "b-c-seed4"


def test_overrides_apply_in_the_order_file_variant_short_command_line(tmp_path):
    """The later source wins: variant over file, short over variant, command line over all."""
    text = GOOD + "short: {schedule.horizon: 2}\nvariants:\n  v: {schedule.horizon: 5, seed: 9}\n"
    file = write(tmp_path, text)
    assert load_study(file).runs[0].schedule["horizon"] == 5
    assert load_study(file, short=True).runs[0].schedule["horizon"] == 2
    assert load_study(file, short=True, overrides=["schedule.horizon=3"]).runs[0].schedule["horizon"] == 3


def test_changing_a_kind_drops_the_other_keys():
    """Another algorithm does not inherit the first one's parameters."""
    content = {"algorithm": {"kind": "dadao", "gamma": 0.1}}
    override(content, "algorithm.kind", "a2cid2")
    override(content, "algorithm.step", 0.2)
    assert content == {"algorithm": {"kind": "a2cid2", "step": 0.2}}


@pytest.mark.parametrize(
    ("text", "value"),
    [("1e-3", 1e-3), ("1.0e-2", 1e-2), ("2", 2), ("-.5", -0.5), ("yes", "yes"), ("null", None), ("010", 10), ("09", 9)],
)
def test_numbers_are_read_as_people_write_them(text, value):
    """`1e-3` is a number, `yes` is a word, and `010` is ten (YAML 1.2), not eight."""
    assert read_value(text) == value
    assert type(read_value(text)) is type(value)


@given(st.floats(allow_nan=False, allow_infinity=False))
def test_every_float_survives_the_file(value):
    """A float that Python prints is read back to the same bits."""
    assert float(read_value(repr(value))) == value


def test_all_mistakes_come_in_one_report(tmp_path):
    """Each mistake has its line, its key, what was given, and the closest known name."""
    text = """
name: bad
sead: 3
topology: {kind: pth, n: 10}
problem: {kind: ridge, data: {kind: diabetez}}
algorithm: {kind: dadao, gama: 1, gamma: -1}
schedule: {horizon: 1e-3, kind: rounds}
stop: {distanc: 1e-3}
"""
    report = mistakes(tmp_path, text)
    for part in (
        "8 errors, nothing was run",
        "s.yaml:3: sead: unknown key (did you mean 'seed'?)",
        "s.yaml:4: topology.kind: unknown kind 'pth' (did you mean 'path'?)",
        "s.yaml:5: problem.l2: this key is missing",
        "s.yaml:5: problem.data.kind: 'diabetez' is not known (did you mean 'diabetes'?)",
        "s.yaml:6: algorithm.gama: unknown key (did you mean 'gamma'?)",
        "s.yaml:6: algorithm.gamma: input should be greater than 0 (-1 given)",
        "s.yaml:7: schedule.kind: got 'rounds', but dadao is asynchronous. Use poisson",
        "s.yaml:8: stop.distanc: unknown condition (did you mean 'distance'?)",
    ):
        assert part in report


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ("seeds: 0", "seeds: got 0. Use a number of seeds"),
        ("seed: -1", "seed: got -1. Use a whole number of at least 0"),
        (
            "seed: 18446744073709551616",
            "seed: got 18446744073709551616. Use a whole number of at least 0 and below 2^64",
        ),
        ("seed: 18446744073709551615\nseeds: 2", "seeds: got 2 seeds from 18446744073709551615 on"),
        ("data_seed: -1", "data_seed: got -1. Use a whole number of at least 0"),
        ("problem: {kind: quadratic, l2: 0.1}", "problem.l2: unknown key"),
        ("problem: {kind: logistic, data: {kind: iris}, normalise: rows}", "problem.normalise: unknown key"),
        ("algorithm: {kind: lead, eta: auto}", "algorithm.eta: input should be a valid number ('auto' given)"),
        ("schedule: {horizon: 0}", "schedule.horizon: input should be greater than 0"),
        ("mixing: {kind: metropolis}", "dadao is asynchronous and has no mixing matrix. Remove this section"),
        ("rates: {kind: uniform, scale: big}", "rates.scale: input should be 'theory' or 'none' ('big' given)"),
        ("rates: {kind: sdpp}", "or 'sdp' ('sdpp' given) (did you mean 'sdp'?)"),
        ("rates: {kind: sdp, prune: 'yes'}", "rates.prune: input should be a valid boolean ('yes' given)"),
        ("rates: {caps: one}", "rates.caps: input should be a valid number"),
        ("rates: {kind: sdp, set: totl}", "rates.set: input should be 'total', 'node_rate' or 'node_bandwidth'"),
        ("topology: {kind: ring, n: five}", "topology.n: input should be a valid integer ('five' given)"),
        ("topology: {kind: ring}", "topology.n: this key is missing"),
        ("topology: ", "topology: this section is missing. Every scenario needs"),
        ("schedule: {horizon: true}", "schedule.horizon: input should be a valid number (true given)"),
        ("schedule: {horizon: '3'}", "horizon: input should be a valid number ('3' given); write it without quotes"),
        ("algorithm: {kind: dadao, gamma: true}", "gamma: input should be a valid number (true given)"),
        ("algorithm: {kind: dadao, gamma: .inf}", "gamma: input should be a finite number (inf given)"),
        (
            "algorithm: {kind: adom_plus, multi_consensus: 1}",
            "multi_consensus: input should be a valid boolean (1 given)",
        ),
        ("algorithm: {kind: 'os.path:join'}", "os.path:join is not a class"),
        ("algorithm: {kind: 'fractions:Fraction'}", "fractions:Fraction is not derived from Algorithm"),
        (
            "problem: {kind: ridge, l2: 1, data: {kind: 'fractions:Fraction'}}",
            "is not derived from Source (fedsim.data.source). Derive your class from it, and define read",
        ),
        ("algorithm: {kind: [dadao]}", "algorithm.kind: got ['dadao']. Use a name"),
        ("problem: {kind: least_squares, l2: 1, data: {kind: diabetes}}", "problem.l2: unknown key"),
        ("problem: {kind: quadratic, normalise: rows}", "problem.normalise: unknown key"),
        ("problem: {kind: ridge, l2: 1, data: 3}", "problem.data: got 3. Write a section with keys"),
        ("problem: {kind: ridge, l2: 1}", "problem.data: this key is missing"),
        (
            "problem: {kind: quadratic, data: {kind: iris}}",
            "problem.data: unknown key; known: composite, L, mu, gradient_noise, dim",
        ),
        ("problem: {kind: ridge, l2: 1, data: diabetes, partition: dirichlet}", "partition.alpha: this key is missing"),
        ("start: {kind: given}", "start.value: this key is missing. Give numbers [dim]"),
        ("start: {value: [1, 2, 3]}", "start.value: kind 'zeros' does not use this key. Remove it, or use kind: given"),
        ("start: {scale: 2}", "start.scale: kind 'zeros' does not use this key. Remove it, or use kind: normal"),
        ("algorithm: {kind: msda}\nrecord: {output: lazy}", "record.output: lazy needs asynchronous gossip"),
        ("algorithm: {kind: msda}\nstop: {round: 2.5}", "stop.round: got 2.5. Use a whole number of rounds"),
        ("engine: {slow: {0: 5}}", "engine.slow: this key needs real time, but poisson time is simulated"),
        ("algorithm: {kind: msda}\nrecord: {every: 0.3}", "record.every: got 0.3. Use a whole number of rounds"),
        ("seed: 18446744073709551616", "Use a whole number of at least 0 and below 2^64"),
        ("seeds: [1, 1]", "seeds: got [1, 1], in which a seed occurs twice"),
        ("seed: -1\nseeds: 0", "seeds: got 0. Use a number of seeds"),
        ("name: a/b", "name: got 'a/b'. It is the name of a folder"),
        ("name: ", "name: got None. Use a text"),
        ("claim: [a]", "claim: got ['a']. Use a text"),
        ("short: {schedul.horizon: 1}", "short.schedul.horizon: no section 'schedul' (did you mean 'schedule'?)"),
        ("short: 3", "short: got 3. Give dotted overrides"),
        ("rates: {kind: uniform, prune: true}", "rates.prune: only has an effect with kind: sdp"),
        ("rates: {kind: sdp, file: mine.csv}", "rates.kind: has no effect on rates from a file"),
        ("mixing: {kind: fdla, file: w.npy}", "mixing.kind: file is also set. Remove one of them"),
        ("mixing: {lazy: 'no'}", "mixing.lazy: input should be a valid boolean ('no' given)"),
        ("algorithm: {kind: 'nothing.here:Class'}", "Use package.module:Class or file.py:Class"),
        ("algorithm: {}", "algorithm.kind: this key is missing"),
        ("algorithm: {kind: dpsgd}", "'dpsgd' is now called decentralized_sgd (private SGD is dp_sgd)"),
        ("algorithm: dadao", "got 'dadao'. Write a section with keys"),
        ("algorithm: {kind: msda}\nschedule: {horizon: 2.5}", "got 2.5. Use a whole number of rounds"),
        ("algorithm: {kind: a2cid2}", "algorithm.step: this key is missing"),
        (
            "variants: {a: {problem: {l2: 1}}}",
            "The override replaces the whole section problem. To change a single key, use",
        ),
        ("variants: {a: {algorithmm.gamma: 1}}", "no section 'algorithmm' (did you mean 'algorithm'?)"),
        ("start: {kind: zero}", "start.kind: input should be"),
    ],
)
def test_each_mistake_is_refused_by_name(tmp_path, change, message):
    """An error names the place of a wrong value, the value, and the expected one."""
    sections = yaml.safe_load(GOOD) | yaml.safe_load(change)
    assert message in mistakes(tmp_path, yaml.safe_dump(sections))


def test_duplicate_keys_are_refused_with_their_lines(tmp_path):
    """Duplicate keys are reported together with all other errors, each with its line."""
    report = mistakes(tmp_path, GOOD + "seed: 5\nstart: {kind: zeros, kind: normal}\nsead: 3\n")
    assert "3 errors" in report
    for part in ("s.yaml:8: seed: is given twice", "s.yaml:9: start.kind: is given twice", "s.yaml:10: sead: unknown"):
        assert part in report


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"", "this is not a scenario"),
        (b"- a\n- b\n", "this is not a scenario"),
        (b"name: caf\xe9\n", "s.yaml:1: this is not UTF-8 text (byte 0xe9)"),
        (b'name: x\nclaim: "a\x07"\n', "s.yaml:2: not readable as YAML"),
        (b"name: x\n\tseed: 1\n", "s.yaml:2: not readable as YAML"),
        (b"topology:\n\tkind: ring\n", "cannot start any token. Indent with spaces"),
        (b'topology: {file: "C:\\Users\\me\\graph.gml"}\n', "Put Windows paths into single quotes"),
        (b"claim: !!python/object/apply:os.system [ls]\n", "s.yaml:1: not readable as YAML: could not determine"),
        (b"short: &v {a: *v}\n", "s.yaml:1: short.a contains itself"),
        # Within one line, PyYAML needs quadratic time for open brackets.
        pytest.param(b"claim: " + b"[\n" * 5000, "nested too deeply", id="nested"),
    ],
    ids=str,
)
def test_a_file_that_is_no_scenario_is_refused_with_its_line(tmp_path, content, message):
    """Whatever bytes a file holds, the answer is one line that says where and what, never a traceback."""
    file = tmp_path / "s.yaml"
    file.write_bytes(content)
    with pytest.raises(InputError) as found:
        load_study(file)
    assert message in str(found.value)


def test_a_folder_is_no_scenario(tmp_path):
    """The path of a folder is rejected as such."""
    with pytest.raises(InputError, match=r"a folder\. Give the path of a scenario"):
        load_study(tmp_path)


def test_a_mistake_in_a_variant_has_the_line_of_the_variant(tmp_path):
    """Errors in values from a variant, `short` or an override name their place, and not that of the old value."""
    text = GOOD + "variants:\n  fine: {}\n  bad:\n    algorithm.gamma: -1\n    algorithm.gama: 1\n"
    text += "  other:\n    algorithm.kind: a2cid2\nshort: {start.kind: zero}\n"
    report = mistakes(tmp_path, text, short=True, overrides=["schedule.horizon=-2", "record", "engine.block=0"])
    for part in (
        "s.yaml:11: variants.bad.algorithm.gamma: input should be greater than 0",
        "s.yaml:12: variants.bad.algorithm.gama: unknown key",
        "s.yaml:14: variants.other.algorithm.step: this key is missing",
        "s.yaml:15: short.start.kind: input should be",
        "override: schedule.horizon: input should be greater than 0 (-2 given)",
        "override: engine.block: input should be",
        "override 'record': this is not KEY=VALUE",
    ):
        assert part in report


def test_what_is_found_while_building_has_its_line_too(tmp_path):
    """ValidationErrors that only building finds (files, sizes, names of metrics) say file and line."""
    import fedsim

    for change, message in (
        ("topology: {file: none.gml}", r"s\.yaml:3: topology: no file"),
        ("topology: {kind: ring, n: 1}", r"s\.yaml:3: topology.n: input should be greater than or equal to 3"),
        ("record: {metrics: [distanc]}", r"s\.yaml:7: record.metrics: 'distanc' is unknown"),
        ("stop: {accuracy: 0.5}", r"s\.yaml:7: stop.accuracy: this run does not record it"),
        ("start: {kind: given, value: none.npy}", r"s\.yaml:7: start.value: 'none.npy' cannot be read"),
        ("algorithm: {kind: dadao, batch: {size: 2}}", r"s\.yaml:5: algorithm.batch: problem 'quadratic' has no"),
    ):
        lines = [line for line in GOOD.strip().splitlines() if line.partition(":")[0] != change.partition(":")[0]]
        lines.insert(2 if "topology" in change else 4 if "algorithm" in change else len(lines), change)
        with pytest.raises(InputError, match=message):
            fedsim.run(write(tmp_path, "\n".join(lines) + "\n"), folder=tmp_path / "out")
        assert not (tmp_path / "out").exists()


def test_variants_whose_names_look_alike_have_folders_of_their_own(tmp_path):
    """No run of a study overwrites another's, whatever the variants are called."""
    names = ["a b", "a-b", "SDP", "sdp", "\N{GREEK SMALL LETTER ETA}", "\N{GREEK SMALL LETTER MU}"]
    given = yaml.safe_load(GOOD) | {"variants": {name: {} for name in names}, "seeds": 2}
    folders = [run.folder for run in load_study(given).runs]
    assert len(set(folders)) == len(folders) == 12
    assert folders[0] == "a-b-seed4"


def test_outer_overrides_apply_before_inner_ones(tmp_path):
    """In whatever order they are given, `problem.kind` and `problem` leave what `problem.data.kind` says."""
    for words in (
        ["problem.data.kind=diabetes", "problem.kind=ridge", "problem.l2=0.1"],
        ["problem.l2=0.1", "problem={kind: ridge}", "problem.data={kind: diabetes}"],
    ):
        run = load_study(write(tmp_path, GOOD), overrides=words).runs[0]
        assert run.problem == {"kind": "ridge", "l2": 0.1, "data": {"kind": "diabetes"}}


def test_numbers_from_numpy_are_numbers(tmp_path):
    """A dictionary may hold NumPy's numbers, arrays, tuples and paths; the resolved file holds plain ones."""
    given = yaml.safe_load(GOOD) | {"seed": np.int64(3), "start": {"kind": "given", "value": np.ones(3)}}
    run = load_study(given | {"record": {"every": np.float32(2), "metrics": ("loss",)}}).runs[0]
    assert load_study(write(tmp_path, run.to_yaml())).runs[0].digest() == run.digest()


def test_floats_from_numpy_can_be_saved(tmp_path):
    """`np.float64` is a subclass of `float`, which YAML cannot contain: a loop over `np.logspace` gives such values."""
    run = load_study(yaml.safe_load(GOOD), overrides={"stop.loss": np.float64(0.5)}).runs[0]
    assert load_study(write(tmp_path, run.to_yaml())).runs[0].stop == {"loss": 0.5}


def test_a_missing_file_and_bad_overrides_are_refused(tmp_path):
    """No file, no assignment and no short version each say what is needed."""
    with pytest.raises(InputError, match="no such file"):
        load_study(tmp_path / "none.yaml")
    assert "this is not KEY=VALUE" in mistakes(tmp_path, GOOD, overrides=["algorithm"])
    assert "no short version" in mistakes(tmp_path, GOOD, short=True)


def test_a_users_class_beside_the_scenario_is_found_and_fingerprinted(tmp_path):
    """`file.py:Class` loads from the scenario's folder, and its hash is part of the digest."""
    code = "from dataclasses import dataclass\nfrom fedsim.algorithms.gossip import RandomisedGossip\n\n\n"
    code += "@dataclass(frozen=True)\nclass Mine(RandomisedGossip):\n    speed: float = 1.0\n"
    (tmp_path / "mine.py").write_text(code)
    file = write(tmp_path, GOOD.replace("{kind: dadao}", "{kind: 'mine.py:Mine', speed: 2}"))
    run = load_study(file).runs[0]
    assert run.make_algorithm().speed == 2.0
    (tmp_path / "mine.py").write_text(code + "# changed\n")
    assert load_study(file).runs[0].digest() != run.digest()


def test_the_digest_ignores_what_results_do_not_depend_on(tmp_path):
    """Name, record, checkpoint and engine are not in the digest; the seed is."""
    base = load_study(write(tmp_path, GOOD)).runs[0].digest()
    for same in (["name=other"], ["record.every=2"], ["engine.block=3"], ["checkpoint.every=5"]):
        assert load_study(write(tmp_path, GOOD), overrides=same).runs[0].digest() == base
    assert load_study(write(tmp_path, GOOD), overrides=["seed=5", "data_seed=4"]).runs[0].digest() != base


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (
            "sweep: {algorithm.gamma: &a {log: [1, 2, 900]}, rates.caps: *a, start.scale: *a}",
            r"s.yaml:8: sweep: 900 x 900 x 900 cells are 729,000,000 runs, but at most 100,000 are possible",
        ),
        ("seeds: 60000\nvariants: {a: {}, b: {}}", "60,000 seeds, 2 variants are 120,000 runs"),
        ("select: {metric: loss, seeds: 60000}\nsweep: {algorithm.gamma: [1, 2]}", "60,000 seeds are 120,000 runs"),
        ("seeds: [" + "1, " * 100_000 + "1]", "s.yaml:8: seeds: more than 100,000 entries"),
        ("variants:\n" + "  ?\n" * 100_001, "variants: more than 100,000 entries"),
        pytest.param(
            "start: {value: [" + "1," * 1_000_000 + "]}",
            "s.yaml:8: start: more than 1,000,000 values in this file",
            marks=pytest.mark.long,
        ),
    ],
    ids=["cells", "variants and seeds", "tuning", "seeds", "variants", "values"],
)
def test_studies_beyond_the_limits_are_refused_before_they_are_built(tmp_path, monkeypatch, text, message):
    """Runs are counted before the first one is made, and the values of a file before they become objects."""
    monkeypatch.setattr("fedsim.scenario.runs.RunBuilder.runs_of", None)
    assert message in mistakes(tmp_path, GOOD + text)


def test_the_values_of_a_file_are_counted_before_they_become_objects(tmp_path, monkeypatch):
    """With a limit of 1,000 values, a longer list is an error that names its section and line."""
    monkeypatch.setattr("fedsim.components.parse.MAX_VALUES_PER_FILE", 1000)
    monkeypatch.setattr("fedsim.components.parse._Loader", None)
    text = "start: {value: [" + "1," * 1000 + "]}"
    assert "s.yaml:8: start: more than 1,000 values in this file" in mistakes(tmp_path, GOOD + text)


@pytest.mark.slow
def test_each_section_is_built_once(tmp_path, monkeypatch):
    """From the file to the player, and over all seeds and cells that share a section, it becomes an object once."""
    from fedsim.components import factory
    from fedsim.runtime.build import prepare

    adapter, built = factory.adapter, []

    def counted(cls):
        built.append(cls.__name__)
        return adapter(cls)

    monkeypatch.setattr(factory, "adapter", counted)
    scenario = yaml.safe_load(GOOD) | {
        "algorithm": {"kind": "dp_sgd", "eta": 0.1, "clip_grad": 1.0, "batch_rate": 0.5},
        "topology": {"kind": "server", "n": 5},
        "problem": {"kind": "logistic", "l2": 0.1, "data": {"kind": "breast_cancer"}},
        "privacy": {"epsilon": 1.0, "delta": 1e-5, "relation": "zero_out"},
        "cluster": {"compute": {"sample_seconds": 1}, "links": {"upload": 1}},
        "seeds": 2,
        "sweep": {"algorithm.eta": [0.1, 0.2, 0.3]},
    }
    for run in load_study(scenario).runs:
        prepare(run).runner()
    counts = {name: built.count(name) for name in dict.fromkeys(built)}
    assert counts.pop("DPSGD") == 3
    assert len(counts) >= 8
    assert set(counts.values()) == {1}, counts


def test_the_shipped_schema_is_current():
    """`fedsim/schema.json` is what the code makes now (`python -m fedsim.scenario.schema` writes it)."""
    from fedsim.scenario.schema import FILE, text

    assert json.loads(FILE.read_text()) == json.loads(text())


@pytest.mark.long
def test_the_schema_accepts_all_that_is_shipped_and_rejects_typos():
    """Editors that read the schema show no error in a shipped scenario, and one under every misspelt key or kind."""
    jsonschema = pytest.importorskip("jsonschema")
    from fedsim.scenario.schema import FILE

    schema = jsonschema.Draft202012Validator(json.loads(FILE.read_text()))
    for file in SCENARIOS:
        assert schema.is_valid(read_yaml(file)[0]), file
    good = yaml.safe_load(GOOD)
    assert schema.is_valid(good)
    for change in (
        {"sead": 1},
        {"seeds": 0},
        {"topology": {"kind": "ring", "m": 5}},
        {"topology": {"knid": "ring"}},
        {"rates": {"kind": "sdp", "set": "totl"}},
        {"rates": {"kind": "sdp", "sett": "total"}},
        {"algorithm": {"kind": "dado"}},
        {"algorithm": {"kind": "dadao", "gama": 1}},
        {"algorithm": {"kind": "extra", "eta": 0.1, "estimator": {"kind": "saga", "_longest": 3}}},
        {"problem": {"kind": "least_squares", "l2": 1, "data": {"kind": "diabetes"}}},
        {"problem": {"kind": "ridge", "l2": 1, "data": {"kind": "diabetes", "normalize": "rows"}}},
        {"schedule": {"horizn": 3}},
        {"variants": {"a": {"algoritm.gamma": 1}}},
        {"short": {"schedul.horizon": 1}},
    ):
        assert not schema.is_valid(good | change), change


def test_the_schema_accepts_custom_quantities_in_stop():
    """Custom quantities may have any number as their bound, whereas known conditions need a positive one."""
    jsonschema = pytest.importorskip("jsonschema")
    from fedsim.scenario.schema import FILE

    stop = jsonschema.Draft202012Validator(json.loads(FILE.read_text())["properties"]["stop"])
    assert stop.is_valid({"distance": 1e-6, "tracking_error": 1e-3, "metrics.py:margin": -2, "test_f1": 0.9})
    assert not stop.is_valid({"tracking_error": "small"})
    assert not stop.is_valid({"distance": 0})


@pytest.mark.parametrize("file", SCENARIOS, ids=lambda f: f.stem)
def test_shipped_scenarios_load_and_name_the_schema(file, monkeypatch):
    """Every shipped scenario is valid in its long and short form, states a claim, and names the schema for editors."""
    first = file.read_text().splitlines()[0]
    assert first.startswith("# yaml-language-server: $schema=")
    # Lengths in epochs need the records, which the user must supply for the full size.
    monkeypatch.setattr("fedsim.scenario.epochs.count_records", lambda run, n: np.full(n, 1000))
    assert load_study(file).claim
    load_study(file, short=True)


@pytest.mark.slow
@pytest.mark.parametrize("change", [{"problem.condition": 1}, {"algorithm.gamma": 1e300}])
def test_checks_pass_at_the_ends_of_what_is_allowed(change):
    """What a certificate has no words for is no reason not to play."""
    from support import wrong_scenarios

    assert fedsim.check(wrong_scenarios.BASES[0], overrides=change)


@pytest.mark.long
def test_mutated_scenarios_pass_or_are_refused_by_name():
    """For any values in a scenario, `check` passes or reports their place, without a traceback and without waiting."""
    from support import wrong_scenarios

    with with_each_proof_once():
        found = wrong_scenarios.play(250, seed=26)
    assert not found, found[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("seed: " + "7" * 5000, "s.yaml:1: not readable as YAML: a number of 5,000 digits"),
        ("seed: " + "7" * 300, "s.yaml:1: seed: a number of 300 digits"),
        ("problem: {kind: quadratic, dim: 1000000000000}", "s.yaml:1: problem: too large for this machine"),
        ("topology: {kind: server, n: 1000000000000}", "s.yaml:1: topology: too large for this machine"),
        ("seed: !!int x", "not readable as YAML"),
        ("claim: !!bool perhaps", "not readable as YAML"),
        ("a: " + "[\n" * 5000, "s.yaml: nested too deeply"),
        (
            "\n".join(["a: &a [1]", *(f"{k}: &{k} [{f'*{last}, ' * 99}]" for last, k in ("ab", "bc", "cd", "de"))]),
            "more than 1,000,000 values in this file",
        ),
    ],
    ids=lambda value: value[:12],
)
def test_sizes_and_nestings_without_end_are_refused(tmp_path, text, said):
    """A scalar, size or nesting that no machine holds is rejected at once, and by name."""
    rest = {
        "topology": {"kind": "ring", "n": 4},
        "problem": {"kind": "quadratic", "dim": 3},
        "schedule": {"horizon": 3},
    }
    rest["algorithm"] = {"kind": "gradient_tracking", "eta": 0.1}
    more = yaml.safe_dump({key: value for key, value in rest.items() if not text.startswith(key)})
    (tmp_path / "s.yaml").write_text(f"{text}\n{more}")
    with pytest.raises(InputError) as refusal:
        fedsim.check(tmp_path / "s.yaml")
    assert said in str(refusal.value)
    assert len(str(refusal.value)) < 3000


def test_a_number_as_the_key_of_a_sweep_is_an_unknown_section(tmp_path):
    """YAML reads such a key as an integer."""
    file = tmp_path / "scenario.yaml"
    file.write_text(
        "topology: {kind: ring, n: 4}\nproblem: {kind: quadratic}\nalgorithm: {kind: extra}\n"
        "schedule: {horizon: 2}\nsweep: {1: [2]}\n"
    )
    with pytest.raises(InputError, match=r"sweep\.1: no section '1'"):
        load_study(file)


@pytest.mark.parametrize(
    "text", ["a: &my-x {b: *my-x}", "z: &z 1\na: &my-x\n  b:\n    - *my-x", "a: !!seq &my-x [&y [*my-x]]"]
)
def test_an_alias_that_contains_itself_is_named(tmp_path, text):
    """The advice has the name of the alias, and not that of its key or its index in a list."""
    assert mistakes(tmp_path, text).endswith("contains itself. Remove the alias *my-x")
