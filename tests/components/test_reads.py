"""The hash of a function covers the values that it reads, and no others."""

import importlib
import sys
import tracemalloc
from argparse import Namespace
from functools import partial

import numpy as np
import pytest
import torch

from fedsim.scenario.fingerprint import content, fingerprint

# Each script defines `f`, which reads the number USED, and not the number UNUSED.
SCRIPTS = {
    "attribute": "args = Namespace(a=USED, b=UNUSED)\ndef f(): return args.a",
    "item": "options = {'a': {0: USED}, 'b': UNUSED}\ndef f(): return options['a'][0]",
    "closure": "def make(args): return lambda: [args.a for _ in range(2)]\nf = make(Namespace(a=USED, b=UNUSED))",
    "inner function": "args = Namespace(a=USED, b=UNUSED)\ndef f(): return (lambda: args.a.real)()",
    "list of an option": "args = Namespace(a=[1, USED], b=UNUSED)\ndef f(): return sum(args.a)",
    "whole object": "args = Namespace(a=USED)\nb = UNUSED\ndef f(x): return vars(args), x.b",
    "method of a dictionary": "options = {'a': USED}\ndef f(): return options.get('a')",
    "slots": "class C: __slots__ = 'a', 'b'\nc = C()\nc.a, c.b = USED, UNUSED\ndef f(): return c.a",
    "property": "class C:\n @property\n def a(self): raise SystemExit\nc = C()\nc.k = USED\ndef f(): return c.a",
    "log": "log = [UNUSED]\ndef f(): log.append(USED)",
    "attribute of the function": "def f(): pass\nf.scale = USED",
    "module": "import project.config\nset_values(USED, UNUSED)\ndef f(): return project.config.a",
    "function of a module": "from project import config\nset_values(USED, UNUSED)\ndef f(): return config.get()",
    "imported value": "set_values(USED, UNUSED)\ndef f():\n from project.config import a\n return a",
    "imported module": "set_values(USED, UNUSED)\ndef f(x):\n import project.config as c\n return x, c.a",
    "import and lambda": "set_values(USED, UNUSED)\ndef f():\n from project import config\n return lambda: config.a",
    "module as an argument": "set_values(USED, 0)\nimport project.config\nf = partial(getattr, project.config, 'a')",
    "module as a default": "set_values(USED, 0)\nimport project.config\ndef f(c=project.config): return c.a",
}


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    (tmp_path / "project/config.py").write_text("a = b = 0\ndef get(): return a")
    monkeypatch.syspath_prepend(tmp_path)
    yield
    for name in ("project", "project.config"):
        sys.modules.pop(name, None)


def function_of(script, used=1, unused=1):
    def set_values(a, b):
        vars(importlib.import_module("project.config")).update(a=a, b=b)

    variables = {"__name__": "__main__", "Namespace": Namespace, "partial": partial, "set_values": set_values}
    exec(script.replace("UNUSED", str(unused)).replace("USED", str(used)), variables)
    return variables["f"]


@pytest.mark.parametrize("name", SCRIPTS)
def test_a_hash_has_the_values_that_a_function_reads(name):
    """It ignores the others, and runs no property."""
    first, other_unused, other_used = (fingerprint(function_of(SCRIPTS[name], *k)) for k in [(1, 1), (1, 2), (2, 1)])
    assert first == other_unused != other_used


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
