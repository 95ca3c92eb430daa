"""What a new process spares before its first result."""

import gc
import subprocess
import sys
import weakref
from contextlib import ExitStack

import networkx as nx
import numpy as np
import pytest

from fedsim.data.known import Digits
from fedsim.invariants.algorithms import default_topology
from fedsim.system.memory import MANY_MODULES, many_imports
from fedsim.topology.topology import Topology

COMPILER = """
import sys
from numba.core import event
from fedsim.system import kernels

@kernels.njit(cache=True)
def doubled(x):
    return 2 * x

class Pause(event.Listener):
    def on_start(self, event):
        print("compiling", flush=True)
        sys.stdin.readline()

    def on_end(self, event):
        pass

def announced(name, lock=kernels.one_at_a_time):
    if name.startswith("compile"):
        print("locking", flush=True)
    return lock(name)

kernels.one_at_a_time = announced
event.register("numba:compile", Pause())
print(doubled(21))
"""


@pytest.mark.long
@pytest.mark.parametrize("is_killed", [False, True])
def test_one_process_compiles_a_kernel_for_the_others(tmp_path, is_killed):
    """A second one waits, and reads the result. If the first one is killed, the second one compiles."""
    script = tmp_path / "compiler.py"
    script.write_text(COMPILER)
    with ExitStack() as on_exit:

        def started():
            process = subprocess.Popen(
                [sys.executable, script], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            )
            on_exit.enter_context(process)
            on_exit.callback(process.kill)
            assert process.stdout.readline() == "locking\n"
            return process

        first = started()
        assert first.stdout.readline() == "compiling\n"
        second = started()
        if is_killed:
            first.kill()
        else:
            assert first.communicate("", timeout=60)[0] == "42\n"
        assert second.communicate("", timeout=60)[0] == ("compiling\n42\n" if is_killed else "42\n")


def test_garbage_of_a_large_import_can_still_be_collected(monkeypatch):
    """The collector only pauses, also if the import fails."""

    class Cycle:
        pass

    with many_imports():
        assert not gc.isenabled()
        for number in range(MANY_MODULES + 1):
            monkeypatch.setitem(sys.modules, f"of_this_test_{number}", sys)
        cycle = Cycle()
        cycle.itself = cycle
        reference = weakref.ref(cycle)
        del cycle
    gc.collect()
    assert reference() is None
    with pytest.raises(ImportError), many_imports():
        raise ImportError
    assert gc.isenabled()


@pytest.mark.slow
def test_figures_need_no_pandas():
    """Its import takes as long as a small run."""
    code = "import sys, fedsim.results.plots; sys.exit('pandas' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.parametrize("n", [2, 3, 4, 7])
def test_the_graph_of_the_check_is_a_wheel(n):
    """It has the edges and the order of the wheel of networkx, or of its path for three nodes or fewer."""
    expected = Topology.from_networkx(nx.wheel_graph(n) if n > 3 else nx.path_graph(n))
    topology = default_topology(None, n)
    assert np.array_equal(topology.edges, expected.edges)
    assert np.array_equal(topology.position, expected.position)


def test_a_built_in_table_is_parsed_once():
    """All runs share it, so none may change it."""
    assert Digits()._read_table() is Digits()._read_table()
    assert not Digits()._read_table().flags.writeable
