"""Runs a function on a second thread, so that it can wait in the middle of a call for an answer of the user's loop.

Only one of the two threads runs at a time. torch keeps autocast and the mode of autograd for each thread, so neither
side sees those of the other one.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from queue import SimpleQueue
from typing import Any

import torch

from fedsim.errors import RunError


class _Cancelled(BaseException):
    """Ends the function."""


class Suspended:
    """A function that runs from one call of `ask` to the next. It starts with the first call of `resume`.

    Args:
        function: never returns.
        device: the function uses the stream of this device that is current at its start.
    """

    def __init__(self, function: Callable[[], None], device: torch.device) -> None:
        self._to_user_thread = SimpleQueue[Any]()
        self._to_method_thread = SimpleQueue[Any]()
        self._device = device
        self._stream = _current_stream(device)
        self._is_usable = True
        self._thread = threading.Thread(target=self._run, args=(function,), name="fedsim method", daemon=True)
        self._thread.start()

    @property
    def is_current_thread(self) -> bool:
        """Whether the caller is the function."""
        return threading.current_thread() is self._thread

    def ask(self, request: Any) -> Any:
        """Send a request to the user's thread, and wait for its answer. Only the suspended function calls this."""
        self._to_user_thread.put(request)
        return self._wait_for_answer()

    def resume(self, answer: list[Any]) -> Any:
        """Give the suspended function its answer, let it run until it asks again, and return its new request.

        The user's thread calls this. The function, which is the optimisation method, runs on the method thread.

        Args:
            answer: a list with one item. The method thread removes it, so that only that thread keeps it in memory.

        Raises:
            BaseException: the error with which the function has ended.
        """
        if not self._is_usable:
            raise RunError("optimizer: an earlier step has failed or was interrupted. Create a new optimiser")
        # Only a complete call sets this back. After a failure, a later call could get the request of a wrong step.
        self._is_usable = False
        user_stream = _current_stream(self._device)
        method_stream = self._stream

        # Hand over to the method thread. If it has another CUDA stream, that must wait for the user's computations.
        if user_stream != method_stream:
            method_stream.wait_stream(user_stream)
        self._to_method_thread.put(answer)

        # Take over again when the method thread sends its next request, or its error.
        request_or_error = self._to_user_thread.get()
        if isinstance(request_or_error, BaseException):
            raise request_or_error
        if user_stream != method_stream:
            user_stream.wait_stream(method_stream)

        self._is_usable = True
        return request_or_error

    def cancel(self) -> None:
        """End the suspended function: its current or next wait for an answer raises `_Cancelled`.

        If possible, this waits until the function's thread has ended.
        """
        self._to_method_thread.put(_Cancelled())
        # After a failed or interrupted `resume`, the thread may still be busy. A thread also cannot wait for itself.
        can_wait_for_thread = self._is_usable and not self.is_current_thread
        if can_wait_for_thread:
            self._thread.join()
        self._is_usable = False

    def _wait_for_answer(self) -> Any:
        """Wait for the next answer of the other thread, and return it. Raise `_Cancelled` after `cancel`.

        The answer arrives in a list and is removed from it, so that the sender keeps no reference and its memory can be
        freed.
        """
        answer = self._to_method_thread.get()
        if isinstance(answer, _Cancelled):
            raise answer
        return answer.pop()

    def _run(self, function: Callable[[], None]) -> None:
        """Run the function on the second thread. An error is sent to the user's thread, where `resume` raises it."""
        try:
            self._wait_for_answer()  # Wait for the first call of `resume`, which only gives the signal to start.
            with self._on_device():
                function()
        except _Cancelled:
            return
        except BaseException as error:
            self._to_user_thread.put(error)

    def _on_device(self) -> AbstractContextManager[Any]:
        if self._stream is None:
            return nullcontext()
        # A new thread would otherwise compute on the first GPU.
        torch.cuda.set_device(self._device)
        return torch.cuda.stream(self._stream)


def _current_stream(device: torch.device) -> Any:
    return torch.cuda.current_stream(device) if device.type == "cuda" else None
