"""Recycled memory is only used again after its last view has been freed."""

import numpy as np
import torch

from fedsim.system.recycling import LARGE, Recycler, empty_array


def test_a_block_returns_when_its_last_view_is_freed():
    """A slice of an array, and a view of its tensor, both keep the block."""
    with Recycler().serving():
        for view_of in (lambda array: array[1:][1:], lambda array: torch.from_numpy(array)[0, 1:]):
            array = empty_array((4, LARGE // 16), np.float32)
            address = array.ctypes.data
            view = view_of(array)
            del array
            other = empty_array((LARGE,), np.uint8)
            assert other.ctypes.data != address
            del view
            assert empty_array((LARGE,), np.uint8).ctypes.data == address
