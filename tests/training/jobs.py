"""Starts a function of a test file on several processes, with the environment that torchrun would give them."""

import inspect
import os
import socket
import subprocess
from dataclasses import dataclass
from pathlib import Path

import torch
from support.forked import interpreter

TESTS = Path(__file__).parents[1]
PROGRAM = """
import os, sys, torch
sys.path.insert(0, {tests!r})
from training.{module} import {name} as function
torch.save(function(int(sys.argv[1]), *{arguments!r}), f"returned{{sys.argv[1]}}.pt")
"""


@dataclass
class Ended:
    """A process after its end."""

    code: int
    output: str


def free_port():
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return listener.getsockname()[1]


def ended(function, size, folder, *arguments, launcher=True):
    """Call `function(rank, *arguments)` on `size` processes, and return how each has ended."""
    module = Path(inspect.getfile(function)).stem
    program = PROGRAM.format(tests=str(TESTS), module=module, name=function.__name__, arguments=arguments)
    common = {"WORLD_SIZE": size, "LOCAL_WORLD_SIZE": size, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": free_port()}
    processes = []
    for rank in range(size):
        variables = common | {"RANK": rank, "LOCAL_RANK": rank, "TORCHELASTIC_RUN_ID": "test"} if launcher else {}
        environment = os.environ | {name: str(value) for name, value in variables.items()}
        with (folder / f"output{rank}.txt").open("w") as output:
            command = [interpreter(), "-c", program, str(rank)]
            processes.append(subprocess.Popen(command, cwd=folder, env=environment, stdout=output, stderr=output))
    try:
        codes = [process.wait(timeout=600) for process in processes]
    finally:
        for process in processes:
            process.kill()
            process.wait()
    return [Ended(code, (folder / f"output{rank}.txt").read_text()) for rank, code in enumerate(codes)]


def returned(function, size, folder, *arguments, launcher=True):
    """Return the values of `function(rank, *arguments)` on `size` processes."""
    ranks = ended(function, size, folder, *arguments, launcher=launcher)
    assert not any(rank.code for rank in ranks), "\n".join(rank.output[-1500:] for rank in ranks)
    return [torch.load(folder / f"returned{rank}.pt", weights_only=False) for rank in range(size)]
