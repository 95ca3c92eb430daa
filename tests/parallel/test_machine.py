"""What is set before a run so that its bits do not depend on the machine's mood."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
from functools import partial

import numba
import pytest
import torch

import fedsim
from fedsim.errors import InputError
from fedsim.parallel.machine import prepare, torch_modes
from fedsim.system.compilation import COMPILATION
from fedsim.system.kernels import one_at_a_time

PROGRAM = """
import json
from fedsim.parallel.machine import prepare
found = prepare()
import torch
a = torch.randn(7, 6, 6, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
b = a[:, :, :1] + 1.0
alike = {}
for name, solve in {"solve": lambda i: torch.linalg.solve(a[i], b[i]), "inv": lambda i: torch.linalg.inv(a[i]),
                    "eigh": lambda i: torch.linalg.eigvalsh(a[i] + a[i].mT)}.items():
    whole = solve(slice(0, 7))
    alike[name] = all(torch.equal(solve(slice(i, i + w)), whole[i:i + w]) for w in (2, 3) for i in range(0, 7 - w))
import scipy.linalg
from threadpoolctl import threadpool_info
blas = {part["num_threads"] for part in threadpool_info() if part["user_api"] == "blas"}
print(json.dumps({**found, "blas threads": sorted(blas), "torch threads": torch.get_num_threads(), "alike": alike}))
"""


def _prepared(**environment: str) -> subprocess.CompletedProcess:
    kept = {
        k: v
        for k, v in os.environ.items()
        if k not in ("MKL_CBWR", "FEDSIM_THREADS", "OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS")
    }
    return subprocess.run(
        [sys.executable, "-c", PROGRAM], env={**kept, **environment}, capture_output=True, text=True, check=False
    )


@pytest.mark.long
def test_a_fresh_process_runs_one_thread_and_strict_linear_algebra():
    """By default torch has one thread, MKL is strict, and batched solves have the same bits in blocks of 2, 3, 7."""
    found = json.loads(_prepared().stdout)
    assert found["threads"] == found["torch threads"] == 1
    assert found["blas threads"] == [1]  # of NumPy's library and of SciPy's, which is loaded later
    assert found["mkl_cbwr"].endswith(",STRICT")
    assert all(found["alike"].values()), found["alike"]
    assert found["memory_kept"] == sys.platform.startswith("linux")


@pytest.mark.long
def test_what_the_user_has_set_is_kept_and_recorded():
    """A user's own MKL_CBWR and number of threads win, and the run records them."""
    found = json.loads(_prepared(MKL_CBWR="COMPATIBLE", FEDSIM_THREADS="2").stdout)
    assert (found["mkl_cbwr"], found["threads"], found["torch threads"]) == ("COMPATIBLE", 2, 2)


@pytest.mark.parametrize("given", ["two", "0", "-1", ""])
def test_a_number_of_threads_that_is_none_is_refused(given, monkeypatch):
    """A mistyped FEDSIM_THREADS is an input error that says what is needed."""
    monkeypatch.setenv("FEDSIM_THREADS", given)
    with pytest.raises(InputError, match=f"FEDSIM_THREADS: got {given!r}. Use a whole number"):
        prepare.__wrapped__()  # it has been called, and its answer is kept


def test_a_switched_off_compiler_is_an_error_that_names_the_variable(monkeypatch):
    """Calls by address and some intrinsics only exist in compiled code, so a run would fail later with a traceback."""
    monkeypatch.setattr(numba.config, "DISABLE_JIT", 1)
    with pytest.raises(InputError, match="NUMBA_DISABLE_JIT: fedsim only runs"):
        prepare.__wrapped__()


@pytest.mark.slow
def test_what_all_processes_would_compile_one_of_them_does():
    """The second process waits until the first has finished. The lock belongs to the file, not to the process."""
    entered = threading.Event()

    def second():
        with one_at_a_time("test"):
            entered.set()

    thread = threading.Thread(target=second)
    with one_at_a_time("test"):
        thread.start()
        assert not entered.wait(0.2)
    assert entered.wait(20)
    thread.join()


def test_compiling_is_counted_apart_from_play():
    """The seconds that a kernel takes to compile are known, so that a run's own seconds can leave them out."""
    before = COMPILATION.seconds
    numba.njit(lambda x: x + 1)(1)
    once = COMPILATION.seconds
    assert once > before
    assert not COMPILATION.active


def switches():
    """Return the modes of torch on a GPU. The older switches raise an error if they contradict the newer ones."""
    cudnn = torch.backends.cudnn
    newer = [kind.fp32_precision for kind in (torch.backends.cuda.matmul, cudnn.conv, cudnn.rnn)]
    return *newer, torch.get_float32_matmul_precision(), cudnn.allow_tf32, cudnn.deterministic, cudnn.benchmark


@pytest.mark.parametrize(("tf32", "precision"), [(False, "ieee"), (True, "tf32")])
def test_a_run_sets_the_precision_of_a_gpu_and_restores_that_of_its_caller(tf32, precision):
    """Products never use TF32, whatever a script has switched on."""
    at_start = switches()
    with torch_modes("cuda"):
        torch.backends.cudnn.benchmark = True
        torch.set_float32_matmul_precision("high")
        of_script = switches()
        with torch_modes("cuda", tf32):
            assert switches() == ("ieee", precision, precision, "highest", tf32, True, False)
        assert switches() == of_script
    assert switches() == at_start


@pytest.mark.skipif(not hasattr(torch.backends, "_get_fp32_precision_state"), reason="this torch hides the inheritance")
def test_convolutions_still_inherit_their_precision_after_a_run():
    """A script may set the precision of all operations later."""
    with torch_modes("cuda"):
        pass
    with torch.backends.flags(fp32_precision="ieee"):
        assert torch.backends.cudnn.conv.fp32_precision == "ieee"


@pytest.mark.slow
@pytest.mark.parametrize("shortcuts", [True, False])
@pytest.mark.parametrize("mode", [partial(torch.autocast, "cpu", torch.bfloat16), torch.inference_mode])
def test_the_modes_of_the_caller_do_not_change_a_run(mode, shortcuts, tmp_path):
    """Its rows and its digest are those without them. A loop over its steps keeps its own modes."""
    torch.manual_seed(0)
    x = torch.randn(24, 6)
    model = torch.nn.Sequential(torch.nn.Linear(6, 6), torch.nn.Tanh(), torch.nn.Linear(6, 2))

    def sections():
        return {
            "topology": {"kind": "server", "n": 3},
            "problem": fedsim.Network(model, (x, (x[:, 0] > 0).long()), shortcuts=shortcuts),
            "algorithm": {"kind": "fedavg", "local_steps": 2, "lr": 0.3},
            "schedule": {"horizon": 3},
        }

    plain = fedsim.run(**sections(), folder=tmp_path / "plain")
    with mode():
        inside = fedsim.run(**sections(), folder=tmp_path / "inside")
        losses = []
        for step in fedsim.steps(**sections()):
            assert torch.is_autocast_enabled("cpu") or torch.is_inference_mode_enabled()
            losses.append(step.metrics["loss"])
    assert inside.digest == plain.digest
    assert losses == inside.metrics.loss.tolist() == plain.metrics.loss.tolist()
    assert losses[-1] < losses[0]
