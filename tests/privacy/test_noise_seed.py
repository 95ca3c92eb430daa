"""The noise of a simulation depends on the settings and on the content of files, but not on the place of a file."""

import numpy as np
import pytest
import torch

import fedsim
from fedsim.results.folder import RunFolder
from fedsim.results.saved_scenarios import load_again
from fedsim.runtime import noise_seed
from fedsim.scenario.load import load_study

TABLE = "a,y\n1.5,0\n2.5,1\n0.5,0\n4,1\n"
SOURCE = "from fedsim.data.known import Iris\n\n\nclass Own(Iris):\n    pass\n"
X, Y = np.arange(8.0).reshape(4, 2), np.array([0, 1, 0, 1])
PRIVATE = {
    "topology": {"kind": "server", "n": 2},
    "algorithm": {"kind": "dp_gd", "eta": 0.1, "clip_grad": 1.0},
    "privacy": {"epsilon": 2, "delta": 1e-5, "secure_noise": False},
    "schedule": {"horizon": 4},
    "checkpoint": {"every": 1},
}
BY_USERS = {  # needs no gradients of single records
    "algorithm": {"kind": "dp_fedavg", "eta": 0.1, "clip_model": 1.0, "client_rate": 0.5},
    "privacy": {"epsilon": 2, "delta": 1e-5, "unit": "user", "secure_noise": False},
}


def seed_of(problem, **sections):
    return noise_seed.sampling_seed(load_study({**PRIVATE, "problem": problem, **sections}).runs[0])


def on_file(path, text=TABLE, **keys):
    path.parent.mkdir(exist_ok=True)
    path.write_text(text)
    return {"kind": "logistic", "data": {"kind": "csv", "file": str(path), "label": "y", **keys}}


def test_the_same_file_gives_the_same_run_wherever_it_is(tmp_path):
    problems = on_file(tmp_path / "a.csv"), on_file(tmp_path / "other" / "b.csv")
    first, second = (fedsim.run(**PRIVATE, problem=one, folder=tmp_path / str(k)) for k, one in enumerate(problems))
    assert first.digest == second.digest


def test_a_confirmation_of_the_data_keeps_the_noise_unless_the_run_is_stored(tmp_path):
    """In 0.15.0, `data.allow` was a part of the seed."""
    plain, allowing = on_file(tmp_path / "a.csv"), on_file(tmp_path / "a.csv", allow=["total_row"])
    assert seed_of(plain) == seed_of(allowing)
    stored = [load_again({"source": PRIVATE | {"problem": one}, "scenario_format": 1}) for one in (plain, allowing)]
    assert len({noise_seed.sampling_seed(study.runs[0]) for study in stored}) == 2


def test_a_scenario_from_before_the_key_allow_keeps_its_noise(tmp_path):
    """The conversion adds this key. The number is the seed in 0.14.0."""
    study = load_again({"source": PRIVATE | {"problem": on_file(tmp_path / "a.csv")}, "scenario_format": 0})
    assert noise_seed.sampling_seed(study.runs[0]) == 16119461526538954783


def test_other_data_or_settings_have_other_noise(tmp_path):
    """This also holds under the same file name. What a run records does not count."""
    file = tmp_path / "a.csv"
    seeds = [
        seed_of(on_file(file, TABLE + "3,0\n")),
        seed_of(on_file(file, bias=False)),
        seed_of(on_file(file), seed=1),
        seed_of(on_file(file)),
    ]
    assert len(set(seeds)) == 4
    assert seed_of(on_file(file), record={"every": 2}) == seeds[-1]


def test_custom_code_counts_by_its_content(tmp_path):
    seeds = []
    for name, text in (("a.py", SOURCE), ("b.py", SOURCE), ("c.py", SOURCE + "    held = 1\n")):
        (tmp_path / name).write_text(text)
        seeds.append(seed_of({"kind": "multinomial", "data": {"kind": f"{tmp_path / name}:Own"}}))
    assert seeds[0] == seeds[1] != seeds[2]


def test_files_in_a_folder_count_by_their_content():
    def hidden(folder, content):
        return noise_seed._without_paths({"kind": "text", "file": folder}, {f"{folder}/one.txt": content})

    assert hidden("/a", "1") == hidden("b/c", "1") != hidden("/a", "2")


class Shifted(fedsim.Problem):
    n, dim, records = 2, 1, np.array([2, 2])

    def __init__(self, shift):
        self._shift = shift

    def gradient(self, x, nodes, batch=None):
        return x - self._shift

    def loss(self, x, nodes):
        return (x - self._shift).square().sum(1) / 2


def test_no_hash_of_an_object_decides_the_seed():
    """This holds for arrays, for whole objects, and for a function inside a section."""

    def problems(k):
        def loss(outputs, labels):
            return k * torch.nn.functional.cross_entropy(outputs, labels)

        return [{"kind": "logistic", "data": (k * X, Y)}, Shifted(k), {"kind": "module", "data": "iris", "loss": loss}]

    assert [*map(seed_of, problems(1.0))] == [*map(seed_of, problems(2.0))]


def interrupt(_name, now, *_):
    if now >= 3:
        raise InterruptedError


@pytest.mark.slow
@pytest.mark.parametrize("version", ["0.4.0", fedsim.__version__])
def test_an_interrupted_run_continues_with_its_own_noise(tmp_path, monkeypatch, version):
    """Another version has derived another seed. No release counts twice."""
    scenario = {**PRIVATE, "problem": on_file(tmp_path / "a.csv")}
    with monkeypatch.context() as earlier:
        if version != fedsim.__version__:
            earlier.setattr(noise_seed, "sampling_seed", lambda _: 7)
        whole = fedsim.run(**scenario, folder=tmp_path / "whole")
        with pytest.raises(InterruptedError):
            fedsim.run(**scenario, folder=tmp_path / "run", progress=interrupt)
    files = RunFolder(tmp_path / "run")
    files.write_run(files.read_run() | {"started_with": version})
    resumed = fedsim.resume(tmp_path / "run")
    assert (resumed.digest, resumed.facts["privacy"]["releases"]) == (whole.digest, 4)


class Counting(Shifted):
    calls = 0

    def gradient(self, x, nodes, batch=None):
        self.calls += 1
        return x - self._shift * torch.as_tensor(nodes + 1)[:, None]


@pytest.mark.parametrize("has_noise", [True, False])
def test_a_resumed_run_keeps_its_noise_and_its_samples_if_an_object_has_changed(tmp_path, has_noise):
    scenario = PRIVATE | BY_USERS | {"schedule": {"horizon": 12}}
    if not has_noise:
        del scenario["privacy"]
    whole = fedsim.run(**scenario, problem=Counting(1.0), folder=tmp_path / "whole")
    problem = Counting(1.0)
    with pytest.raises(InterruptedError):
        fedsim.run(**scenario, problem=problem, folder=tmp_path / "run", progress=interrupt)
    assert problem.calls > 0
    resumed = fedsim.resume(tmp_path / "run", problem=problem)
    assert resumed.digest == whole.digest
