"""Scenarios with one thing wrong, or nothing: any value anywhere, keys that are gone, new, or somewhere else.

`PYTHONPATH=tests python -m support.wrong_scenarios 20000 7` plays so many from a seed, and prints those that end in
neither a passed check nor a refusal that names what was changed.
"""

import copy
import random
import signal
import sys
import warnings

import fedsim
from fedsim.errors import InputError

RING = {"kind": "ring", "n": 4}
DATA = {"kind": "synthetic_classification", "samples": 12, "dim": 3, "classes": 2}
BASES = (
    {
        "name": "events",
        "topology": RING,
        "rates": {"kind": "uniform", "set": "total"},
        "problem": {"kind": "quadratic", "dim": 3, "condition": 5.0},
        "algorithm": {"kind": "dadao", "gamma": 0.01},
        "schedule": {"horizon": 5.0},
        "stop": {"distance": 1e-9},
        "start": {"kind": "normal", "scale": 2.0},
    },
    {
        "seed": 3,
        "seeds": [1, 2],
        "topology": {"kind": "grid", "rows": 2, "columns": 3, "order": "given"},
        "mixing": {"kind": "metropolis", "lazy": True},
        "problem": {
            "kind": "multinomial",
            "l2": 0.1,
            "data": DATA,
            "partition": {"kind": "dirichlet", "alpha": 1.0, "seed": 2},
            "composite": {"kind": "l1", "weight": 0.1},
        },
        "algorithm": {
            "kind": "cdproxsgt",
            "eta": 0.1,
            "batch": {"size": 2},
            "compress": {"kind": "top_k", "ratio": 0.5},
        },
        "schedule": {"horizon": 4},
        "record": {"every": 2, "metrics": ["loss", "consensus"]},
        "checkpoint": {"every": 2},
    },
    {
        "topology": {"kind": "server", "n": 5},
        "problem": {"kind": "logistic", "l2": 0.1, "data": DATA, "partition": {"kind": "iid"}},
        "algorithm": {"kind": "fedavg", "local_steps": 2, "optimiser": {"kind": "sgd", "step": 0.1}, "participants": 3},
        "schedule": {"horizon": 4},
        "engine": {"block": 2, "timeout": 5},
        "variants": {"slow": {"algorithm.optimiser.step": 0.01}, "more": {"algorithm.local_steps": 3}},
    },
    {
        "topology": {"kind": "random_geometric", "n": 8, "radius": 0.9, "seed": 1},
        "problem": {"kind": "ridge", "l2": 0.1, "data": {"kind": "synthetic_regression", "samples": 5, "dim": 3}},
        "algorithm": {"kind": "gradient_tracking", "eta": 0.1},
        "schedule": {"horizon": 4},
        "sweep": {"algorithm.eta": [0.1, 0.2]},
        "select": {"metric": "loss", "seeds": [7], "at": {"bytes": 64}},
        "short": {"schedule.horizon": 2},
    },
)
LONG = int("7" * 380)
NESTED = {"a": [{"b": [[]]}]}
VALUES = (
    *(None, True, False, 0, 1, -1, 2, 7, 2**63, -(2**63), 2**64, 10**12, LONG, -LONG),
    *(0.0, -0.5, 0.3, 1e-300, 1e300, -1e300, float("inf"), float("-inf"), float("nan")),
    *(
        "",
        " ",
        "x",
        "0",
        "1e-3",
        "no",
        "auto",
        "dadao",
        "a" * 5000,
        "../../up",
        "/dev/zero",
        "\x1b[2J",
        "{}",
        "\u202e",
        "\0",
    ),
    *([], {}, [1], [[]], [None], {"kind": None}, {"kind": "x"}, {"": 1}, NESTED, [0.1] * 3, list(range(2000))),
)


def places(value, path=()):
    """Yield the path of everything inside of a scenario."""
    inner = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
    for key, one in inner:
        yield (*path, key)
        yield from places(one, (*path, key))


def at(value, path):
    for key in path:
        value = value[key]
    return value


def mutated(rng):
    """Return a scenario with one change, and the words of which a refusal must hold one: keys, or the value."""
    scenario = copy.deepcopy(rng.choice(BASES))
    path = rng.choice(list(places(scenario)))
    around, key = at(scenario, path[:-1]), path[-1]
    how = rng.choice(("value",) * 6 + ("gone", "new", "elsewhere", "renamed"))
    words = [str(part) for part in path if isinstance(part, str)]
    if how == "value":
        around[key] = copy.deepcopy(rng.choice(VALUES))
    elif how == "gone":
        del around[key]
    elif how == "new" and isinstance(around, dict):
        name = rng.choice(("x", "kind", "seed", "eta", "n", "", "a.b", "\x1b", "file", "dim"))
        around[name] = copy.deepcopy(rng.choice(VALUES))
        words.append(name)
    elif how == "elsewhere":
        other = rng.choice(list(places(scenario)))
        around[key] = copy.deepcopy(at(scenario, other))
        words += [str(part) for part in other]
    elif isinstance(around, dict):
        name = f"{key}"[:-1] + rng.choice("xs")
        around[name] = around.pop(key)
        words.append(name)
    return scenario, [word.rpartition(".")[2] for word in words]


def fault(scenario, words, seconds=60):
    """Return what is wrong with how `check` takes a scenario; None where it passes, or names the cause."""

    def late(number, frame):
        raise TimeoutError(f"more than {seconds} s")

    signal.signal(signal.SIGVTALRM, late)
    signal.setitimer(signal.ITIMER_VIRTUAL, seconds)  # of this process, however busy the machine is
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            fedsim.check(scenario)
    except InputError as refusal:
        said = str(refusal)
        if len(said) > 20_000 or (not said.isprintable() and not said.replace("\n", "").isprintable()):
            return f"a refusal that no terminal should show: {said[:200]!r}"
        return None if any(word in said for word in words) else f"matches none of {words}: {said}"
    except BaseException as error:
        return f"{type(error).__name__}: {error}"
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
    return None


def play(count, seed):
    """Return what went wrong with `count` mutations: (the place in the row, what, the scenario)."""
    fedsim.check(BASES[0])  # imports take long, and an alarm would leave them half done
    rng, found = random.Random(seed), []
    for number in range(count):
        scenario, words = mutated(rng)
        wrong = fault(scenario, words)
        if wrong:
            found.append((number, wrong, scenario))
    return found


if __name__ == "__main__":
    for number, wrong, scenario in play(int(sys.argv[1]), int(sys.argv[2])):
        print(f"{number}: {wrong[:300]}\n    {str(scenario)[:600]}")
