"""Searches random combinations of features for faults: `make search`, or `python -m search` with tests on the path.

Every scenario has a number, which repeats it: `--first NUMBER --count 1` also shrinks a failure to a small scenario.
"""

import argparse
import gc
import itertools
import os
import random
import sys
import tempfile
import traceback
import warnings
from contextlib import suppress

os.environ.setdefault("OMP_NUM_THREADS", "1")

from fedsim.errors import Stopped
from fedsim.parallel.machine import prepare

prepare()

from search.explore import compare_processes, explore  # noqa: E402
from search.properties import SEEN  # noqa: E402
from search.tables import check_table  # noqa: E402
from support.cases import with_each_proof_once  # noqa: E402

JOB = 50  # scenarios that share one job of several processes


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--first", type=int, default=random.randrange(10**9), help="default: a new one")
    parser.add_argument("--count", type=int, help="default: until Ctrl-C")
    parser.add_argument("--mpi", type=int, default=10, help="one in N scenarios also runs under mpirun (0: none)")
    parser.add_argument("--tables", action="store_true", help="only tables, and otherwise one for 11 scenarios")
    options = parser.parse_args()
    warnings.simplefilter("error")
    gc.set_threshold(50_000, 20, 100)
    if "TMPDIR" not in os.environ and os.access("/dev/shm", os.W_OK):
        tempfile.tempdir = "/dev/shm"  # Every scenario writes dozens of small files.
    print(f"The first scenario is {options.first}.", flush=True)
    waiting = []

    def attempt(what, check, *arguments):
        try:
            return check(*arguments)
        except Exception as error:
            SEEN["faults"] += 1
            print(f"FAULT in {what}:", *traceback.format_exception(error, limit=-3, chain=False), sep="\n", flush=True)

    def start_job(number):
        size = 2 + number % 2
        attempt(f"a job of {size} processes", compare_processes, waiting, size)
        SEEN["in several processes"] += len(waiting)
        waiting.clear()

    with suppress(KeyboardInterrupt, Stopped), with_each_proof_once():
        for number in itertools.islice(itertools.count(options.first), options.count):
            # The step is coprime to the number of models, which take turns.
            if options.tables or number % 11 == 0:
                attempt(f"table {number}", check_table, number)
                SEEN["tables"] += 1
            outcome = None if options.tables else attempt(f"scenario {number}", explore, number, options.count == 1)
            SEEN["run"] += 1
            # If a scenario has not finished, the next one takes its place in the job.
            if outcome and options.mpi and (SEEN["in several processes"] + len(waiting)) * options.mpi < SEEN["run"]:
                waiting.append(outcome)
            if len(waiting) == JOB:
                start_job(number)
            if SEEN["run"] % 10 == 1:
                # Imported and compiled code stays, so the garbage collector need not look through it again and again.
                gc.collect()
                gc.freeze()
            if SEEN["run"] % 100 == 0:
                print(summary(), flush=True)
        if waiting:
            start_job(number)
    print(f"At the end, {summary()}")
    return bool(SEEN["faults"])


def summary():
    outcomes = "finished", "rejected", "diverged"
    outcomes += "stacked", "extended", "timed again", "at a limit", "in several processes", "tables", "faults"
    return f"{SEEN['run']} scenarios were run: {', '.join(f'{SEEN[name]} {name}' for name in outcomes)}."


sys.exit(main())
