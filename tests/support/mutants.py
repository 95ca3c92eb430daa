"""Makes small wrong changes in a copy of fedsim, and reports those that the quick tests do not notice.

`make mutants` draws 40 changes. `MUTANTS="--seed 7 --count 10"` repeats a sample, and `--only 3 5` a part of it.
A change that is not noticed needs a new test, unless it cannot change the behaviour.
"""

import argparse
import ast
import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

import coverage
import pytest

ROOT = Path(__file__).resolve().parents[2]
STORED_NUMBERS = "tests/test_golden.py"
# The source files of each area, and the tests that must notice their faults, in addition to the stored numbers.
AREAS = {
    "algorithms": (["algorithms/*.py"], ["tests/algorithms"]),
    "privacy": (
        ["privacy/*.py", "engine/features/guard.py", "engine/features/leaks.py"],
        ["tests/privacy", "tests/engine/features", "tests/algorithms/test_diff2.py"],
    ),
    "counts": (
        ["engine/costs.py", "engine/oracle.py", "engine/communication/answers.py", "engine/limits.py"],
        ["tests/engine"],
    ),
    "scores": (["runtime/observing/scores.py"], ["tests/runtime"]),
    "selection": (
        [f"results/comparison/{name}.py" for name in ("question", "tuning", "conclusion")],
        ["tests/results/comparison"],
    ),
    "certificates": (["certify/*.py"], ["tests/certify", "tests/algorithms/test_unequal_speeds.py"]),
    "clusters": (["cluster/*.py"], ["tests/cluster", "tests/algorithms/test_unequal_speeds.py"]),
    "studies": (["study/*.py"], ["tests/study"]),
}
SWAPS = {ast.Add: ast.Sub, ast.Sub: ast.Add, ast.Mult: ast.Div, ast.Div: ast.Mult, ast.And: ast.Or, ast.Or: ast.And}
SWAPS |= {ast.Lt: ast.GtE, ast.GtE: ast.Lt, ast.Gt: ast.LtE, ast.LtE: ast.Gt, ast.Eq: ast.NotEq, ast.NotEq: ast.Eq}


class Mutant(NamedTuple):
    """Another text for a node of a file's syntax tree."""

    area: str
    file: Path
    node: ast.AST
    text: str

    def applied(self, source):
        lines = source.encode().splitlines(keepends=True)
        before = b"".join(lines[: self.node.lineno - 1]) + lines[self.node.lineno - 1][: self.node.col_offset]
        after = lines[self.node.end_lineno - 1][self.node.end_col_offset :] + b"".join(lines[self.node.end_lineno :])
        return before.decode() + self.text + after.decode()

    def __str__(self):
        return f"{self.file}:{self.node.lineno}: {ast.unparse(self.node)}  ->  {self.text}"


def changed(node):
    """Return the text of a node with another operator, or None if it has none to change."""
    if isinstance(node, ast.BinOp) and type(node.op) in SWAPS:
        return f"({ast.unparse(ast.BinOp(node.left, SWAPS[type(node.op)](), node.right))})"
    if isinstance(node, ast.BoolOp):
        return f"({ast.unparse(ast.BoolOp(SWAPS[type(node.op)](), node.values))})"
    if isinstance(node, ast.Compare) and type(node.ops[0]) in SWAPS:
        operators = [SWAPS[type(node.ops[0])](), *node.ops[1:]]
        return f"({ast.unparse(ast.Compare(node.left, operators, node.comparators))})"
    if isinstance(node, ast.UnaryOp) and isinstance(node.op, ast.USub | ast.Not):
        return f"({ast.unparse(node.operand)})"
    return None


def computing_nodes(node, in_function=False):
    """Yield the nodes within functions, apart from the texts of errors and notes."""
    if isinstance(node, ast.Raise | ast.JoinedStr | ast.Assert):
        return
    if in_function:
        yield node
    for child in ast.iter_child_nodes(node):
        yield from computing_nodes(child, in_function or isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef))


def sample(seed, count):
    """Return random changes, from the areas in turn."""
    by_area = []
    for area, (patterns, _) in AREAS.items():
        files = sorted(file for pattern in patterns for file in (ROOT / "fedsim").glob(pattern))
        nodes = [(file, node) for file in files for node in computing_nodes(ast.parse(file.read_text()))]
        mutants = [Mutant(area, file.relative_to(ROOT), node, text) for file, node in nodes if (text := changed(node))]
        random.Random(seed).shuffle(mutants)
        by_area.append(mutants)
    return [by_area[number % len(AREAS)][number // len(AREAS)] for number in range(count)]


class Tracer:
    """A plugin of pytest that records the lines and the duration of each test."""

    def __init__(self, files):
        self.lines = coverage.Coverage(data_file=None, include=files)
        self.seconds = {}

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        self.lines.switch_context(item.nodeid)
        return (yield)

    def pytest_runtest_logreport(self, report):
        self.seconds[report.nodeid] = self.seconds.get(report.nodeid, 0) + report.duration


def trace(mutants):
    """Run the tests, and save those that reach each change, beginning with the quickest."""
    tracer = Tracer([str(mutant.file) for mutant in mutants])
    folders = dict.fromkeys(folder for mutant in mutants for folder in AREAS[mutant.area][1])
    tracer.lines.start()
    code = pytest.main(["-q", "-m", "not slow", *folders, STORED_NUMBERS], plugins=[tracer])
    tracer.lines.stop()
    reaching = []
    for mutant in mutants:
        by_line = tracer.lines.get_data().contexts_by_lineno(str(mutant.file.resolve()))
        tests = {
            test for line in range(mutant.node.lineno, mutant.node.end_lineno + 1) for test in by_line.get(line, ())
        }
        # Compiled lines leave no trace, so all tests of the area get a chance.
        nearby = [test for test in tests or tracer.seconds if test.startswith((*AREAS[mutant.area][1], STORED_NUMBERS))]
        reaching.append(sorted(nearby, key=tracer.seconds.get))
    Path("reaching.json").write_text(json.dumps(reaching))
    return code


def is_noticed(mutant, tests, copy):
    """Return whether one of these tests fails with the change."""
    source = (copy / mutant.file).read_text()
    (copy / mutant.file).write_text(mutant.applied(source))
    (copy / "tests.txt").write_text("\n".join(tests))
    code = in_copy(copy, "-m", "pytest", "-xq", "--timeout=120", "@tests.txt", quiet=True) if tests else 0
    (copy / mutant.file).write_text(source)
    return code != 0


def in_copy(copy, *arguments, quiet=False):
    environment = {**os.environ, "PYTHONPATH": str(copy)}
    return subprocess.run([sys.executable, *arguments], cwd=copy, env=environment, capture_output=quiet).returncode


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="default: a new one")
    parser.add_argument("--count", type=int, default=40)
    parser.add_argument("--only", type=int, nargs="+", help="numbers of changes in the sample")
    parser.add_argument("--trace", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    drawn = sample(options.seed, options.count)
    numbers = options.only or range(options.count)
    mutants = [drawn[number] for number in numbers]
    if options.trace:
        return trace(mutants)
    print(f"The seed is {options.seed}.", flush=True)
    with tempfile.TemporaryDirectory() as folder:
        copy = Path(folder, "copy")
        shutil.copytree(ROOT, copy, ignore=shutil.ignore_patterns(".*", "runs", "site"))
        if in_copy(copy, "tests/support/mutants.py", *sys.argv[1:], f"--seed={options.seed}", "--trace"):
            return "The tests fail without any change."
        noticed = 0
        reaching = json.loads((copy / "reaching.json").read_text())
        for number, mutant, tests in zip(numbers, mutants, reaching, strict=True):
            is_found = is_noticed(mutant, tests, copy)
            noticed += is_found
            print(f"{number} {'noticed' if is_found else 'NOT NOTICED'} by {len(tests)} tests: {mutant}", flush=True)
    print(f"{noticed} of {len(mutants)} changes were noticed.")
    return noticed < len(mutants)


if __name__ == "__main__":
    sys.exit(main())
