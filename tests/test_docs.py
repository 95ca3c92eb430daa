"""Every snippet of the README and the guide runs as it is printed."""

import doctest
import json
import os
import pkgutil
import re
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest
from support.forked import interpreter

ROOT = Path(__file__).parent.parent
DOCS = ROOT / "docs"
BLOCK = re.compile(r"^```(\w+)\n(.*?)^```", re.M | re.S)
CORE = [
    DOCS / f"{name}.md" for name in (DOCS / "index.md").read_text().split("Core\n:hidden:")[1].split("```")[0].split()
]
# The other pages of the reference are generated.
WRITTEN = [
    DOCS / "reference" / f"{name}.md"
    for name in (
        "black-boxes",
        "channel",
        "cluster",
        "custom-algorithms",
        "custom-problems",
        "execution",
        "files",
        "glossary",
        "limits",
        "network",
        "penalties",
        "predictions",
        "privacy",
        "scenarios",
        "scores",
        "tuning",
    )
]
# The pages of the core follow one example, so they run in one folder. Every other page stands alone.
SEQUENCES = {"core": CORE} | {
    page.stem if page.parent.name != "reference" else f"reference-{page.stem}": [page]
    for page in (ROOT / "README.md", *sorted((DOCS / "guide").glob("*.md")), *WRITTEN)
    if page not in CORE and any(language in ("python", "console") for language, _ in BLOCK.findall(page.read_text()))
}


RUNNER = """
import json, os, sys
from fedsim.cli import main as cli

# The workers of sweeps are forks, too. Launchers are then not next to the interpreter, but on the path.
os.environ["PATH"] = os.path.dirname(sys.executable) + os.pathsep + os.environ["PATH"]
sys.executable = os.environ["PYTHON_EXEC"]

def run_step(kind, step):
    try:
        sys.argv = step
        exec(step, {"__name__": "__main__"}) if kind == "python" else cli.main()
        return 0
    except SystemExit as end:
        return end.code or 0

# Every step is a process of its own.
for kind, step in json.load(sys.stdin):
    print(">", step, flush=True)
    child = os.fork()
    if not child:
        code = run_step(kind, step)
        sys.stdout.flush()
        os._exit(code)
    if os.waitpid(child, 0)[1]:
        sys.exit("ended with an error")
"""


@pytest.mark.slow
@pytest.mark.parametrize("pages", SEQUENCES.values(), ids=SEQUENCES)
def test_snippets_run(pages, tmp_path):
    """Files are written, commands exit with 0, and Python runs, in the order of the pages."""
    (tmp_path / "scenarios").symlink_to(ROOT / "scenarios")
    steps = []
    if pages[0].stem == "examples":
        shutil.copytree(DOCS / "examples", tmp_path, dirs_exist_ok=True)
        steps += [("python", file.read_text()) for file in sorted(tmp_path.glob("*.py"))]
    for language, text in BLOCK.findall("".join(page.read_text() for page in pages)):
        name = re.match(r"# file: (\S+)\n", text)
        if name:
            (tmp_path / name[1]).write_text(text)
            if name[1].startswith("test_"):
                steps.append(("python", f"import pytest; raise SystemExit(pytest.main([{name[1]!r}]))"))
        elif language == "python":
            steps.append((language, text))
        elif language == "console":
            steps += [(language, shlex.split(line.removeprefix("$ "))) for line in text.splitlines()]
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1"}
    call, given = [interpreter(), "-c", RUNNER], json.dumps(steps)
    done = subprocess.run(call, cwd=tmp_path, input=given, capture_output=True, text=True, env=environment)
    assert done.returncode == 0, f"{done.stdout}\n{done.stderr}"
    assert steps


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        *(f"fedsim:{name}" for name in ("run", "sweep", "load", "Network", "gossip_rates")),
        *(f"fedsim.algorithms.{name}" for name in ("dadao:DADAO", "dproxsgt:DProxSGT", "fzoos:FZooS", "diff2:DIFF2GD")),
        "fedsim.moe.replay:RouterReplay",
    ],
)
def test_the_example_of_a_docstring_holds(name, tmp_path, monkeypatch):
    """It runs in an empty folder with only its own imports, and prints what the docstring shows."""
    monkeypatch.chdir(tmp_path)
    example = doctest.DocTestParser().get_doctest(pkgutil.resolve_name(name).__doc__, {}, name, None, 0)
    assert any(step.want for step in example.examples)
    assert not doctest.DocTestRunner(verbose=False).run(example).failed


def quoted(text):
    """Return the commands that prose quotes, with their arguments, and those of `text` blocks."""
    inline = re.findall(r"`fedsim ([^`]+)`", " ".join(text.split()))
    blocks = "".join(body for language, body in BLOCK.findall(text) if language == "text")
    return [c for c in inline if " " in c] + re.findall(r"^fedsim (.+)", blocks, re.M)


@pytest.mark.parametrize(
    "file",
    [
        ROOT / "README.md",
        *sorted(f for f in (ROOT / "docs").rglob("*.md") if f.parent.name not in ("reference", "api", "generated")),
        *sorted((ROOT / "scenarios").rglob("*.yaml")),
    ],
    ids=lambda f: f.stem,
)
def test_commands_in_prose_are_ones_that_the_command_line_takes(file):
    """Arguments and options of every quoted `fedsim COMMAND ...` parse; nothing is run."""
    from support.launching import PARSERS

    from fedsim.cli.main import app

    for line in quoted(file.read_text()):
        words = shlex.split(line, comments=True)
        command = PARSERS(app)
        while hasattr(command, "commands") and words:
            name, command = words[0], command.commands[words.pop(0)]
        command.make_context(name, words)


def test_the_index_names_every_example():
    """A file that no page links could not be found."""
    guide = "".join(page.read_text() for page in DOCS.glob("guide/*.md"))
    files = [file.relative_to(DOCS).as_posix() for file in (DOCS / "examples").rglob("*.py")]
    assert [file for file in files if f"(../{file})" not in guide] == []


def test_generated_pages_are_current(monkeypatch):
    """docs/algorithms and docs/reference follow from docstrings, keys and commands (`python docs/pages.py`)."""
    import importlib

    monkeypatch.syspath_prepend(ROOT / "docs")
    texts = importlib.import_module("pages").pages()
    for file, text in texts.items():
        assert file.read_text() == text, file
    generated = {file for folder in ("algorithms", "reference", "suite") for file in (DOCS / folder).glob("*.md")}
    assert {*texts} == generated - {*WRITTEN} | {DOCS / "api" / "README.md"}


def faulty_rows(text):
    """Return the keys in the tables of a page whose meaning is empty, or contains the description of another key."""
    rows = re.findall(r"^\| \[?`([\w.]+)`\S* \| .+? \| .+? \| (.*?) ?\|$", text, re.M)
    return [key for key, meaning in rows if not meaning.strip() or re.search(r"\.\)? [a-z_0-9]+: ", meaning)]


def test_empty_and_merged_rows_are_recognised():
    """The search for faulty rows finds both kinds, also behind a link, and accepts a right row."""
    rows = [
        "| `validation` | `0.0` | number |  |",
        "| [`clip`](keys.md#clip) | `true` | true \\| false | clip the models. safeguard: keep the old model |",
        "| `noise` | `0.0` | number | noise. (It is added once.) validation: share of the records |",
        "| `batch` | not set | section | sampling of records: `{size: 8}`. By default, all |",
    ]
    assert faulty_rows("\n".join(rows)) == ["validation", "clip", "noise"]


def test_generated_pages_have_no_empty_or_merged_rows():
    """Every key of an algorithm or a section has a description, and only its own."""
    pages = {*DOCS.glob("algorithms/*.md"), *DOCS.glob("reference/*.md")} - {*WRITTEN}
    assert {page.name: keys for page in pages if (keys := faulty_rows(page.read_text()))} == {}


def test_the_keys_of_bursts_are_not_listed_as_values_for_each_node():
    """Three keys accept bursts, but none of them has a value for each node."""
    sections, _, forms = (DOCS / "reference/keys.md").read_text().partition("## Values for")
    assert "Gilbert and Elliott" in sections
    assert "Gilbert and Elliott" not in forms


def test_the_api_page_lists_every_public_name():
    """No name in `fedsim.__all__` is missing from the page of the Python interface."""
    import fedsim

    listed = re.findall(r"^### `fedsim\.(\w+)`$", (DOCS / "api" / "README.md").read_text(), re.M)
    assert {*fedsim.__all__} - {*listed} == {"__version__"}
