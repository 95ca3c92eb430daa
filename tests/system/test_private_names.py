"""Private names of libraries. `.ci/newest` runs these tests with their newest versions."""

import re
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import pytest
import torch
from numba.core.cpu import CPUTargetOptions

from fedsim.system import kernels
from fedsim.system.modules import copy_on_write, is_unwritten

# If one of these disappeared, fedsim would raise no error, but miss a case or never be called.
SOURCES_WITH_SILENT_NAMES = {
    "torch/nn/modules/module.py": "_apply _load_from_state_dict",
    "torch/nn/modules/rnn.py": "_flat_weights _flat_weight_refs _update_flat_weights",
    "torch/nn/parallel/distributed.py": "_pre_forward _comm_hooks _ddp_params_and_buffers_to_ignore",
    "torch/backends/__init__.py": "_get_fp32_precision_state",
    "torch/amp/grad_scaler.py": "_step_supports_amp_scaling",
    "torch/autograd/function.py": "_forward_cls",
    "torch/_dynamo/eval_frame.py": "_orig_mod",
    "torch/distributed/fsdp/_flat_param.py": "_is_flat_param",
    "torch/distributed/fsdp/_common_utils.py": "_fsdp_wrapped_module",
    "torch/distributed/algorithms/_checkpoint/checkpoint_wrapper.py": "_checkpoint_wrapped_module",
    "accelerate/hooks.py": "_hf_hook",
    "peft/peft_model.py": "_peft_config",
    "torch/utils/_python_dispatch.py": "_should_skip_dynamo",
}
# Without these, fedsim is silently slower, or needs more memory.
ATTRIBUTES_OF_SHORTCUTS = {
    "torch": (torch, "_lazy_clone"),
    "torch._C": (torch._C, "_is_cow_tensor"),
    "torch._C._functorch": (torch._C._functorch, "current_level _add_batch_dim _remove_batch_dim"),
    "numba's CPUTargetOptions": (CPUTargetOptions, "_nrt"),
}


def test_the_private_names_exist_whose_loss_would_be_silent():
    """The sources are only read, since some of these libraries take seconds to import."""
    missing = []
    for path, names in SOURCES_WITH_SILENT_NAMES.items():
        package, _, file = path.partition("/")
        source = (Path(find_spec(package).origin).parent / file).read_text(encoding="utf-8")
        missing += [f"{name} in {path}" for name in names.split() if not re.search(rf"\b{name}\b", source)]
    for title, (owner, names) in ATTRIBUTES_OF_SHORTCUTS.items():
        missing += [f"{name} of {title}" for name in names.split() if not hasattr(owner, name)]
    assert not missing, f"search fedsim for these names, and adapt the code that uses them: {missing}"


@pytest.mark.parametrize(("owner", "name"), [(torch, "_lazy_clone"), (torch._C, "_is_cow_tensor")])
def test_snapshots_need_no_copy_on_write(monkeypatch, owner, name):
    """A snapshot keeps its values, and its callers are told to compare them."""
    monkeypatch.delattr(owner, name)
    tensor = torch.tensor([1.0, 2.0])
    snapshot = copy_on_write(tensor)
    assert not is_unwritten(tensor)
    tensor += 5
    assert snapshot.tolist() == [1, 2]


@pytest.mark.slow
def test_kernels_need_no_option_that_switches_off_reference_counts(monkeypatch):
    """numba rejects an option that it does not know."""
    for base in CPUTargetOptions.__mro__:
        if "_nrt" in vars(base):
            monkeypatch.delattr(base, "_nrt")
    assert kernels.njit(_nrt=False)(lambda values: values[1])(np.array([3, 4])) == 4
