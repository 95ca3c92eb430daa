"""The operations of a module, which show whether its rows can be computed together.

`torch.func.vmap` computes all rows of a call together. The result of a row is only independent of the other rows if
torch computes all operations in the same way for any number of rows. fedsim determines this once, from the operations
of a tiny gradient. The answer depends on the module, and never on the machine or the block.
"""

from __future__ import annotations

import sys
from contextlib import ExitStack
from typing import Any, Self

import torch
from torch.utils._python_dispatch import TorchDispatchMode

_STEADY = """
abs add addmm alias all amax amin any arange argmax as_strided baddbmm bitwise_and bitwise_not bitwise_or bmm
broadcast_to cat clamp clamp_max clamp_min clone constant_pad_nd contiguous copy cos cumsum detach diagonal div dot
embedding embedding_dense_backward empty empty_like eq erf exp expand expm1 fill flatten full full_like gather ge gt
index index_put index_select le lift_fresh linspace log log1p logical_and logical_not logical_or logsumexp lt
masked_fill max maximum mean min minimum mm movedim mul mv ne neg new_empty new_empty_strided new_full new_ones
new_zeros ones ones_like permute reciprocal relu repeat reshape rsqrt rsub scalar_tensor scatter scatter_add select
select_backward sgn sign sin slice slice_backward split split_with_sizes sqrt square squeeze stack sub sum t tanh
tanh_backward threshold threshold_backward transpose tril triu unbind unsqueeze view where zero zeros zeros_like
_local_scalar_dense _log_softmax _log_softmax_backward_data _reshape_alias _softmax _softmax_backward_data _to_copy
_unsafe_view native_layer_norm native_layer_norm_backward
"""
KEEPS_BITS = frozenset(_STEADY.split())
"""Operations of aten for which tests have shown that the result of a row does not depend on the other rows."""
SHARED_MATRIX = frozenset({"mm", "addmm", "mv", "addmv", "dot"})
"""Operations that vmap uses for products if all rows share a factor. If they do not, vmap uses `bmm`."""


class Operations(TorchDispatchMode):
    """Context manager that records the names of all torch operations, and the total size of their results."""

    def __init__(self) -> None:
        super().__init__()
        self.names: set[str] = set()
        self.elements = 0
        self._on_exit = ExitStack()
        self.epsilon = 0.0  # the largest relative rounding error among the types of the results

    def __enter__(self) -> Self:
        # A compiled module would otherwise compile this class, too. Without the compiler, there is no such module.
        if "torch._dynamo" in sys.modules:
            self._on_exit.enter_context(torch.compiler.set_stance("force_eager"))
        return super().__enter__()

    def __exit__(self, *details: Any) -> None:
        with self._on_exit:
            super().__exit__(*details)

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        """Return False. Otherwise torch would import its compiler, which takes two seconds."""
        return False

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run the operation, and record its name, the size of its results, and the coarsest precision so far.

        Tensors without dimensions, such as constants, do not count for the precision `epsilon`.
        """
        result = func(*args, **(kwargs or {}))
        self.names.add(_operation_name(func, args))
        values = result if isinstance(result, tuple | list) else [result]
        for value in values:
            if isinstance(value, torch.Tensor):
                self.elements += value.numel()
                if value.is_floating_point() and value.dim():
                    self.epsilon = max(self.epsilon, torch.finfo(value.dtype).eps)
        return result


def _operation_name(func: Any, args: Any) -> str:
    """Return the name of an operation without its variant. Powers with the exponents 1, 2 and 3 count as products."""
    name = func.overloadpacket.__name__
    if name == "pow" and len(args) > 1 and args[1] in (1, 2, 3):
        return "mul"
    # A trailing underscore marks the in-place variant, except in names such as `__and__`.
    if name.startswith("__"):
        return name
    return name.removesuffix("_")
