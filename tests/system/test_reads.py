"""Hashes, the watch of lanes, the notes on shared state and the copies of a module see what a function reads."""

import importlib
import os
import sys
import tracemalloc
from argparse import Namespace
from functools import lru_cache, partial

import numpy as np
import pydantic
import pytest
import torch
from omegaconf import OmegaConf

from fedsim.scenario.fingerprint import content, fingerprint
from fedsim.system.modules import copied
from fedsim.system.shared_state import ReachedState, SharedState

# Each script defines `f`, which reads the value USED, and not UNUSED. The statement after it changes what `f` reads.
ARGS = "args = Namespace(a=USED, b=UNUSED)\n"
CONFIG = "set_values(USED, UNUSED)\n"
WHOLE_CONFIG = "set_values(USED, 0)\nimport project.config as c\n"
IN_CONFIG = "set_values(7, 0)"
TRACKER = "import tracker\ntracker.init(a=USED, b=UNUSED)\n"
IN_TRACKER = "tracker.init(a=7, b=0)"
ENVIRONMENT = "os.environ.update(A=str(USED), B=str(UNUSED))\n"
IN_ENVIRONMENT = "os.environ['A'] = '7'"
# A copy of a model and of `f` has its own values in these forms.
COPIED = {
    "global": ("a, b = USED, UNUSED\ndef f(): return a", "a = 7"),
    "attribute": (ARGS + "def f(): return args.a", "args.a = 7"),
    "replaced owner": (ARGS + "def f(): return args.a", "args = Namespace(a=7)"),
    "item": ("d = {'a': {0: USED}, 'b': UNUSED}\ndef f(): return d['a'][0]", "d['a'][0] = 7"),
    "closure": (ARGS + "f = (lambda args: lambda: [args.a for _ in range(2)][0])(args)", "args.a = 7"),
    "inner function": (ARGS + "def f(): return (lambda: args.a)()", "args.a = 7"),
    "list of an option": ("args = Namespace(a=[1, USED], b=UNUSED)\ndef f(): return args.a[1]", "args.a[1] = 7"),
    "whole object": ("args = Namespace(a=USED)\ndef f(): return vars(args)['a']", "args.a = 7"),
    "attribute that is no global": ("x = Namespace(b=USED)\nb = UNUSED\ndef f(): return x.b", "x.b = 7"),
    "method of a dictionary": ("d = {'ab': USED}\ndef f(k='b'): return d.get('a' + k)", "d['ab'] = 7"),
    "default": ("args = Namespace(a=USED)\ndef f(given=args): return given.a", "args.a = 7"),
    "keyword of a partial": ("d = {'a': USED}\nf = partial(lambda s: s['a'], s=d)", "d['a'] = 7"),
    "method": ("class C:\n def get(self): return self.a\nc = C()\nc.a = USED\nf = c.get", "c.a = 7"),
    "decorated": (ARGS + "@torch.no_grad()\ndef f(): return args.a", "args.a = 7"),
}
FORMS = COPIED | {
    "slots": ("class C: __slots__ = 'a', 'b'\nc = C()\nc.a, c.b = USED, UNUSED\ndef f(): return c.a", "c.a = 7"),
    "property": (
        "class C:\n @property\n def a(self): raise SystemExit\nc = C()\nc.k = USED\nf = lambda: c.a",
        "c.k = 7",
    ),
    "global of a property": ("a = USED\nclass C:\n k = property(lambda self: a)\nc = C()\nf = lambda: c.k", "a = 7"),
    "class": ("class C:\n _a = USED\n def __call__(self): return self._a\nf = C()", "C._a = 7"),
    "global of __call__": ("a = USED\nclass C:\n def __call__(self): return a\nf = C()", "a = 7"),
    "held class": (
        "class B: a = USED\nclass C(B): pass\nm = Namespace(cfg=C)\nf = lambda: vars(m)['cfg'].a",
        "B.a = 7",
    ),
    "attribute of the function": ("def f(): pass\nf.scale = USED", "f.scale = 7"),
    "new attribute": ("def f(a=USED): return getattr(f, 'scale', a)", "f.scale = 7"),
    "cached function": ("a = USED\n@lru_cache\ndef g(): return a\ndef f(): return g()", "a = 7"),
    "module": ("import project.config\n" + CONFIG + "def f(): return project.config.a", IN_CONFIG),
    "function of a module": ("from project import config\n" + CONFIG + "def f(): return config.get()", IN_CONFIG),
    "imported value": (CONFIG + "def f():\n from project.config import a\n return a", IN_CONFIG),
    "imported module": (CONFIG + "def f(x):\n import project.config as c\n return x, c.a", IN_CONFIG),
    "import and lambda": (CONFIG + "def f():\n from project import config\n return lambda: config.a", IN_CONFIG),
    "getattr of a module": (WHOLE_CONFIG + "def f(): return getattr(c, 'a', 1)", IN_CONFIG),
    "module as an argument": (WHOLE_CONFIG + "f = partial(getattr, c, 'a')", IN_CONFIG),
    "module as a default": (WHOLE_CONFIG + "def f(c=c): return c.a", IN_CONFIG),
    "module in a closure": (WHOLE_CONFIG + "f = (lambda c: lambda: c.a)(c)", IN_CONFIG),
    "library": (TRACKER + "def f(): return tracker.config.a", IN_TRACKER),
    "item in a library": (TRACKER + "def f(): return tracker.config['a']", IN_TRACKER),
    "settings of a library": ("import tracker\ntracker.init(a=USED)\nf = lambda: tracker.config.get('a')", IN_TRACKER),
    "imported library": (TRACKER + "def f():\n from tracker import config\n return float(config.a)", IN_TRACKER),
    "flags": ("FLAGS = flags_of(a=USED, b=UNUSED)\ndef f(): return FLAGS.a", "FLAGS.a = 7"),
    "hydra": ("cfg = OmegaConf.create({'x': {'a': USED}, 'b': UNUSED})\ndef f(): return cfg.x.a", "cfg.x.a = 7"),
    "whole hydra": ("cfg = OmegaConf.create({'a': [USED], 'b': '???'})\ndef f(): return cfg", "cfg.a[0] = 7"),
    "argument": ("sys.argv[1:] = USED, UNUSED\ndef f(): return sys.argv[1]", "sys.argv[1] = 7"),
    "environ": (ENVIRONMENT + "def f(): return os.environ['A']", IN_ENVIRONMENT),
    "environ.get": (ENVIRONMENT + "from os import environ\ndef f(): return environ.get('A', '1')", IN_ENVIRONMENT),
    "os.getenv": (ENVIRONMENT + "def f():\n import os\n return os.getenv('A')", IN_ENVIRONMENT),
    "getenv": (ENVIRONMENT + "from os import getenv\ndef f(): return float(getenv('A', default=0))", IN_ENVIRONMENT),
    "in environ": (ENVIRONMENT + "def f(): return 'A' in os.environ", "del os.environ['A']"),
}
TRACKER_CODE = """
class Config:
    def __init__(self, items): self.__dict__["_items"] = items
    def __getattr__(self, key): return self.__dict__["_items"][key]
    def __getitem__(self, key): return self._items[key]
    def __contains__(self, key): return key in self._items
    def keys(self): return self._items.keys()
def init(**values):
    global config
    config = Config(values)
"""


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    for folder in ("own/project", "site-packages"):
        (tmp_path / folder).mkdir(parents=True)
        monkeypatch.syspath_prepend(tmp_path / folder.removesuffix("/project"))
    (tmp_path / "own/project/config.py").write_text("a = b = 0\ndef get(): return a")
    (tmp_path / "site-packages/tracker.py").write_text(TRACKER_CODE)
    monkeypatch.setattr(sys, "argv", ["script.py"])
    for name in "AB":
        monkeypatch.setenv(name, "")
    yield
    for name in ("project", "project.config", "tracker"):
        sys.modules.pop(name, None)


def set_values(a, b):
    vars(importlib.import_module("project.config")).update(a=a, b=b)


def flags_of(**values):
    flags = pytest.importorskip("absl.flags")
    parsed = flags.FlagValues()
    for name, value in values.items():
        flags.DEFINE_integer(name, value, "", flag_values=parsed)
    parsed.mark_as_parsed()
    return parsed


def executed(script, used=1, unused=1):
    """Return the variables of a script."""
    helpers = Namespace, OmegaConf, partial, lru_cache, set_values, flags_of, os, sys, torch, pydantic
    variables = {helper.__name__: helper for helper in helpers} | {"__name__": "__main__"}
    exec(script, variables := variables | {"USED": used, "UNUSED": unused})
    return variables


def function_of(script):
    return executed(script)["f"]


def identity_of(function):
    read = content(function)
    return read.fingerprint, read.environment


@pytest.mark.parametrize("name", FORMS)
def test_a_hash_has_the_values_that_a_function_reads(name):
    """It ignores the others, and runs no property of the user."""
    script, _ = FORMS[name]
    first, other_unused, other_used = (identity_of(executed(script, *k)["f"]) for k in [(1, 1), (1, 2), (2, 1)])
    assert first == other_unused != other_used


@pytest.mark.parametrize("name", FORMS)
def test_lanes_and_notes_notice_a_change_of_a_value_that_a_function_reads(name):
    """They see none before it, and can watch all that the function reaches."""
    script, change = FORMS[name]
    variables = executed(script)
    of_lanes = ReachedState({"loss": variables["f"]})
    shared = SharedState(own={}, functions=[variables["f"]], datasets=[])
    assert (list(of_lanes.changes()), of_lanes.first_unwatched(), shared.later_notes()) == ([], None, [])
    exec(change, variables)
    assert list(of_lanes.changes())
    # Changes inside the objects of libraries get no note.
    assert shared.later_notes() or name in ("whole object", "whole hydra")


@pytest.mark.parametrize("name", COPIED)
def test_the_copy_of_a_function_reads_the_copy_of_its_model(name):
    """The original keeps its own."""
    model = torch.nn.Linear(1, 1)
    function = executed(COPIED[name][0], used=model)["f"]
    model_copy, function_copy = copied(model, function)
    assert function_copy() is model_copy is not model
    assert function() is model


def test_a_global_variable_that_is_only_named_like_an_attribute_is_not_reached():
    """It is too large to be watched, and it holds the model."""
    model = torch.nn.Linear(1, 1)
    function = executed("features = USED\ndef f(x): return x.features", (model, np.empty(1 << 24, np.int8)))["f"]
    assert ReachedState({"loss": function}).first_unwatched() is None
    assert copied(model, function)[1] is function


@pytest.mark.parametrize("script", ["log = [USED]\ndef f(): log.append(1)", "n = USED\ndef f():\n global n\n n = 7"])
def test_an_output_of_a_function_is_watched_but_not_hashed(script):
    """A replay would not write it."""
    function = function_of(script)
    before, watch = fingerprint(function), ReachedState({"loss": function})
    function()
    assert fingerprint(function) == before
    assert list(watch.changes())


def test_a_cache_that_drops_an_entry_has_changed():
    """A graph may still read the dropped tensor."""
    function = function_of("f = lru_cache(maxsize=1)(lambda n: torch.ones(n))")
    watch = ReachedState({"loss": function})
    function(1)
    assert not list(watch.changes())
    function(2)
    assert list(watch.changes())


def test_the_globals_of_a_library_do_not_count():
    """Its functions only show what their closures hold."""
    import tracker

    tracker.init(a=1)
    watch = ReachedState({"loss": tracker.init})
    tracker.init(a=2)
    assert not list(watch.changes())


def test_a_library_that_a_function_only_calls_is_not_imported():
    """The function may never reach it. The hash is the same afterwards."""
    function = function_of("def f():\n import tracker\n tracker.init(a=1)")
    before = fingerprint(function)
    assert "tracker" not in sys.modules
    function()
    assert fingerprint(function) == before


def test_the_variables_of_launchers_are_ignored_but_not_the_index_of_an_array(monkeypatch):
    """No other hash depends on a variable, which may be a secret."""
    names = "RANK", "OMPI_COMM_WORLD_RANK", "SLURM_JOB_ID", "SLURM_RESTART_COUNT", "SLURM_ARRAY_TASK_ID"
    function = function_of("def f(): return " + ", ".join(f"os.getenv({name!r})" for name in names))
    before = content(function, names=True)
    assert [*before.environment] == ["environment $SLURM_ARRAY_TASK_ID"]
    monkeypatch.setenv("SLURM_ARRAY_TASK_ID", "1")
    after = content(function, names=True)
    assert (after.hash, after.values) == (before.hash, before.values)


def test_the_values_of_libraries_have_plain_names():
    """These are the names that a user accepts."""
    script = TRACKER + "class Options(pydantic.BaseModel): v: int = 0\noptions = Options(v=2)\n"
    names = content(function_of(script + "def f(): return tracker.config.a, options"), names=True).values
    assert names[".tracker.config.a"][0] == names[".options.v"][0] == "="


def test_the_cache_of_a_config_and_the_state_of_a_logger_do_not_count(tmp_path, monkeypatch):
    """Hydra keeps the time of day there, and loguru its start."""
    logger = type(sys)("loguru._logger")
    logger.__file__ = str(tmp_path / "site-packages/loguru/_logger.py")
    exec("class Logger: pass", vars(logger))
    monkeypatch.setitem(sys.modules, logger.__name__, logger)

    def held(start):
        config, log = OmegaConf.create({"sizes": [1, 2]}), logger.Logger()
        OmegaConf.get_cache(config)["now"]["%S"] = log.start = start
        return config, config.sizes, log

    assert fingerprint(held(1)) == fingerprint(held(2))


def test_a_call_that_imports_a_module_leaves_the_hash_unchanged():
    """A restarted script skips its finished calls."""
    function = function_of("def f():\n from project.config import a\n return a")
    before = fingerprint(function)
    function()
    assert fingerprint(function) == before


def test_a_module_of_the_user_is_no_library_because_of_its_name(monkeypatch):
    """A project's `datasets.py` has a class `Dataset`, too."""
    module = type(sys)("datasets")
    module.Dataset = torch.utils.data.Dataset
    monkeypatch.setitem(sys.modules, "datasets", module)
    first, second = (content(torch.utils.data.TensorDataset(torch.full([2], k))) for k in (0, 1))
    assert first.hash != second.hash
    assert not first.unread


def test_a_view_is_hashed_like_its_copy_without_one():
    """These windows have 32 MB."""
    windows = np.lib.stride_tricks.sliding_window_view(np.arange(16_000.0), 256)
    tracemalloc.start()
    of_view = fingerprint(windows)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 8 << 20
    assert of_view == fingerprint(windows.copy())
    tensor = torch.arange(6000.0).unfold(0, 256, 1)
    assert fingerprint(tensor) == fingerprint(tensor.contiguous()) != fingerprint(tensor.flip(0))
