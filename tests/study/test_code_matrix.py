"""Every kind of custom code is never stale, and works alike in every form. `support/custom_code.py` has the kinds.

CI tries each kind, each form and each event. `make test-long` tries all of their combinations.
"""

import ast
import contextlib
import importlib
import inspect
import json
import multiprocessing
import os
import re
import sys
from concurrent.futures import ProcessPoolExecutor
from functools import cache
from pathlib import Path

import pytest
import torch
from support.covering import covering
from support.custom_code import FORMS, KINDS, Project, write_common_files

import fedsim
from fedsim.components import registry
from fedsim.errors import Stopped
from fedsim.scenario.schema import FILE as SCHEMA
from fedsim.scenario.sections import CLASS_BY_SECTION

LONGER = {"schedule.horizon": 6}
# As objects, these keep the value of their constant and not its code. Another spelling of it is then no change.
KINDS_THAT_KEEP_VALUES = ("loss with facts", "program", "step with options")
ONE_CELL = {"schedule.horizon": [4]}
SEARCH = {"baselines": [], "select": {"metric": "loss", "trials": 3, "seeds": [100], "curves": False}}


@pytest.fixture(scope="module")
def workplace(tmp_path_factory):
    """Return the user's folder, and an executor whose worker has another working directory."""
    folder = tmp_path_factory.mktemp("project")
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        with contextlib.chdir(folder):
            write_common_files()
        with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("spawn")) as pool:
            pool.submit(os.getpid).result()
            yield folder, pool


@cache
def expected(name, is_edited):
    """Return the result of the plain form."""
    project = Project(name, "text")
    return project.number(fedsim.run(project.sections(is_edited)))


class Events:
    """The things that happen to a project. Each one starts the user's script anew."""

    def __init__(self, name, form, folder, pool):
        self.name, self.project, self.folder, self.pool = name, Project(name, form), folder, pool

    def assert_result(self, result, is_edited=False):
        # A network that is an object rounds its records.
        assert self.project.number(result) == pytest.approx(expected(self.name, is_edited), rel=1e-5)

    def sweep_of(self, sections, name="sweep", **options):
        self.pool.submit(importlib.invalidate_caches).result()
        return fedsim.sweep(sections, sweep=ONE_CELL, folder=self.folder / name, **options)

    def interrupt(self):
        def stop(run, now, horizon, row):
            if now == 2:
                raise KeyboardInterrupt

        with pytest.raises((KeyboardInterrupt, Stopped)):
            fedsim.run(self.project.start(), checkpoint={"every": 1}, folder=self.folder / "run", progress=stop)

    def resumed(self, is_edited=False, **options):
        with_objects = {}
        for name, section in self.project.start(is_edited).items():
            try:
                json.dumps(section)
            except TypeError:
                with_objects[name] = section
        return fedsim.resume(self.folder / "run", **with_objects, **options)

    def run(self):
        assert expected(self.name, False) != pytest.approx(expected(self.name, True), rel=1e-4)
        for is_edited in (False, True):
            self.assert_result(fedsim.run(self.project.start(is_edited)), is_edited)

    def sweep(self):
        folders = []
        for is_edited in (False, False, True):
            study = self.sweep_of(self.project.start(is_edited))
            self.assert_result(study, is_edited)
            folders.append(study.runs[0].folder)
        assert folders[0] == folders[1]

    def restart(self):
        for _ in range(2):
            self.assert_result(fedsim.run(self.project.start(), folder=self.folder / "run", requeued=True))
        with pytest.raises(fedsim.InputError, match="another scenario"):
            fedsim.run(self.project.start(is_edited=True), folder=self.folder / "run", requeued=True)

    def resume(self):
        if self.project.is_probed:
            self.project.constant = "({} + 0 * len(STARTED))"
        self.interrupt()
        result = self.resumed()
        whole = fedsim.run(self.project.start()).runs[0]
        assert (result.runs[0].digest, result.runs[0].facts["notes"]) == (whole.digest, whole.facts["notes"])
        self.assert_result(result)

    def resume_after_edit(self):
        self.interrupt()
        with pytest.raises(fedsim.InputError, match="changed since"):
            self.resumed(is_edited=True)

    def extension(self):
        fedsim.run(self.project.start(), checkpoint={"every": 1}, folder=self.folder / "run")
        with pytest.raises(fedsim.InputError, match="changed since"):
            self.resumed(is_edited=True, overrides=LONGER)
        assert self.resumed(overrides=LONGER).digest == fedsim.run(self.project.start(), overrides=LONGER).digest

    def accepted_edit(self):
        self.interrupt()
        self.project.constant = "({} + 0 * abs(1))"
        if self.name in KINDS_THAT_KEEP_VALUES and "object" in self.project.form:
            self.assert_result(self.resumed())
            return
        with pytest.raises(fedsim.InputError, match="accept_changes=") as error:
            self.resumed()
        result = self.resumed(accept_changes=ast.literal_eval(str(error.value).rpartition("accept_changes=")[2]))
        assert "in spite of changes" in " ".join(result.runs[0].facts["notes"])
        self.assert_result(result)

    def hidden_input(self):
        self.project.constant = "float(os.environ['CONSTANT'])"
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("CONSTANT", str(self.project.kind.constants[0]))
            self.interrupt()
            self.sweep_of(self.project.start())
            patch.setenv("CONSTANT", str(self.project.kind.constants[1]))
            with pytest.raises(fedsim.InputError, match="changed since"):
                self.resumed()
            self.assert_result(self.sweep_of(self.project.start()), is_edited=True)

    def loaded_file(self):
        file = Path(f"{self.project.stem}.txt")
        self.project.prelude = f"LOADED = float(np.loadtxt({file.name!r}))\n"
        self.project.constant = "LOADED"
        file.write_text(str(self.project.kind.constants[0]))
        self.interrupt()
        self.assert_result(self.sweep_of(self.project.start()))
        file.write_text(str(self.project.kind.constants[1]))
        with pytest.raises(fedsim.InputError, match="changed since"):
            self.resumed()
        self.assert_result(self.sweep_of(self.project.start()), is_edited=True)

    def workers(self):
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("FEDSIM_CORES", "2")
            self.assert_result(self.sweep_of(self.project.start()))

    def executor(self, private=False):
        there = self.sweep_of(self.project.start(private=private), "there", executor=self.pool)
        here = self.sweep_of(self.project.start(private=private))
        assert self.project.number(there) == self.project.number(here)
        assert there.digest == here.digest
        assert there.runs[0].facts["notes"] == here.runs[0].facts["notes"]

    def variants(self):
        section = self.project.section
        old, new = self.project.start(), Project(self.name, self.project.form).sections(is_edited=True)
        variants = {"old": {section: old.pop(section)}, "new": {section: new[section]}}
        for run in fedsim.sweep(old, variants=variants, folder=self.folder / "sweep").runs:
            self.assert_result(run, is_edited=run.variant == "new")

    def noise(self):
        runs = [fedsim.run(self.project.start(private=True)).runs[0] for _ in range(2)]
        first, again = (json.loads((run.folder / "ledger.jsonl").read_text().split("\n")[1])["key"] for run in runs)
        assert first == again

    def noise_on_executor(self):
        self.executor(private=True)

    def tuning(self):
        def tuned(project, name, private=False, **options):
            self.pool.submit(importlib.invalidate_caches).result()
            sections = project.start(private=private)
            for changes in (sections, *sections.get("variants", {}).values()):
                if isinstance(changes.get("algorithm"), dict):
                    changes["algorithm"].pop("eta", None)
            return fedsim.sweep(sections, **SEARCH, folder=self.folder / name, **options)

        (choice,) = tuned(self.project, "form").facts["select"]["choices"]
        (plain,) = tuned(Project(self.name, "text"), "text").facts["select"]["choices"]
        assert choice["cell"] == plain["cell"] != {}
        is_private = bool(self.project.kind.private)
        there = tuned(self.project, "there", is_private, executor=self.pool)
        here = tuned(self.project, "here", is_private)
        assert sorted(run.digest for run in there.cells) == sorted(run.digest for run in here.cells)


def events_of(project):
    events = ["run", "sweep", "restart", "resume", "resume_after_edit", "extension", "accepted_edit", "executor"]
    events += ["loaded_file"]
    events += ["hidden_input"] if project.is_probed else []
    events += ["workers"] if project.form in ("text", "variant:text") else []
    events += ["variants"] if project.place != "variant" else []
    events += ["noise", "noise_on_executor"] if project.kind.private else []
    return events + (["tuning"] if project.kind.tunes else [])


PROJECTS = [(name, form, project) for name in KINDS for form in FORMS if (project := Project(name, form)).exists]
CELLS = covering((name, form, event) for name, form, project in PROJECTS for event in events_of(project))


@pytest.mark.slow
@pytest.mark.parametrize(("name", "form", "event"), CELLS)
def test_custom_code_is_never_stale_and_alike_in_every_form(workplace, tmp_path, monkeypatch, name, form, event):
    """It gives the numbers of `file.py:name`. After an edit, it gives the new ones, or an error."""
    folder, pool = workplace
    monkeypatch.chdir(folder)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)  # Python would miss an edit within the same second.
    monkeypatch.setitem(sys.modules, "__main__", sys.modules["__main__"])
    getattr(Events(name, form, tmp_path, pool), event)()


@pytest.mark.slow
def test_a_value_that_the_script_sets_in_a_module_gets_a_note_on_an_executor(workplace, tmp_path, monkeypatch):
    """The worker imports the module anew."""
    folder, pool = workplace
    monkeypatch.chdir(folder)
    project = Project("metric", "imported")
    sections = project.start()
    (folder / "settings_of_script.py").write_text("scale = 1\ndef scaled(models): return scale * float(models.sum())")
    for invalidate in (importlib.invalidate_caches, pool.submit(importlib.invalidate_caches).result):
        invalidate()
    module = importlib.import_module("settings_of_script")
    module.scale = 2
    sections["record"]["scores"]["mine"] = module.scaled
    (run,) = fedsim.sweep(sections, sweep=ONE_CELL, folder=tmp_path, executor=pool).runs
    assert any("scaled reads other values on the worker" in note for note in run.facts["notes"])


@pytest.mark.slow
def test_a_counter_in_a_module_gets_no_note_on_an_executor(workplace, tmp_path, monkeypatch):
    """The script's checks have called the step, and so have the worker's earlier runs."""
    folder, pool = workplace
    monkeypatch.chdir(folder)
    (folder / "counting.py").write_text("n = [0]\ndef step(model, b):\n n[0] += 1\n return model(b[0]).square().mean()")
    for invalidate in (importlib.invalidate_caches, pool.submit(importlib.invalidate_caches).result):
        invalidate()
    module = importlib.import_module("counting")
    for name in "ab":
        module.n[0] = 0
        (run,) = fedsim.sweep(
            topology={"kind": "server", "n": 2},
            problem=fedsim.Network(torch.nn.Linear(1, 1), (torch.ones(4, 1), torch.ones(4, 1)), step=module.step),
            algorithm={"kind": "fedavg", "lr": 0.1},
            sweep={"schedule.horizon": [2]},
            folder=tmp_path / name,
            executor=pool,
        ).runs
        assert not any("other values" in note for note in run.facts["notes"])


def test_ci_has_every_kind_form_and_event():
    """Its fixed part of the matrix leaves none out."""
    for axis in range(3):
        assert {cell.values[axis] for cell in CELLS if not cell.marks} == {cell.values[axis] for cell in CELLS}


def documented_with_code(text):
    """Return the keys whose entry in a docstring mentions `file.py:name`."""
    entries = re.findall(r"^ {4}(\w+): (.*?)(?=^ {4}\w+: |\Z)", inspect.cleandoc(text or ""), re.M | re.S)
    return [key for key, description in entries if ".py:" in description]


def keys_for_code(schema, owner):
    """Yield the keys in a part of the schema whose pattern has a colon, or whose description names a Python file."""
    for key in documented_with_code(schema.get("description")):
        yield f"{owner}.{key}"
    for key, values in schema.get("properties", {}).items():
        if re.search(r'"pattern": "[^"]*:', json.dumps(values)):
            yield f"{owner}.{key}"
    for choice in (*schema.get("anyOf", ()), *schema.get("oneOf", ()), *schema.get("allOf", ())):
        yield from keys_for_code(choice, owner)
    for branch in {"then", "else"} & schema.keys():
        yield from keys_for_code(schema[branch], owner)


def test_every_key_for_code_has_a_kind():
    """A new key that takes custom code must join the matrix."""
    schema = json.loads(SCHEMA.read_text(encoding="utf-8"))
    keys = {key for name, part in (schema["properties"] | schema["$defs"]).items() for key in keys_for_code(part, name)}
    keys |= {f"{section}.kind" for section in registry.BASES}
    classes = {kind: registry.find("problem", kind, Path()) for kind in registry.kinds("problem")} | CLASS_BY_SECTION
    keys |= {f"{name}.{key}" for name, cls in classes.items() for key in documented_with_code(cls.__doc__)}
    keys |= {
        f"algorithm.{key}"
        for kind in registry.kinds("algorithm")
        for key in documented_with_code(registry.find("algorithm", kind, Path()).__doc__)
    }
    assert {"module.step", "Projection.function", "mixing.kind", "algorithm.participants"} <= keys
    assert keys - {key for kind in KINDS.values() for key in (kind.key, *kind.covers.split())} == set()
