"""Tables in LaTeX: names of every kind compile, and a table fits a column of a paper."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.written_results import run, study

import fedsim
from fedsim.results.comparison.latex import escaped
from fedsim.results.comparison.paper import paper_table
from fedsim.results.comparison.question import Question
from fedsim.results.comparison.standings import judge
from fedsim.results.comparison.tables import written

PAGE = Path(__file__).parents[2] / "docs" / "guide" / "figures-for-papers.md"
NAMES = [
    *("[1] D-SGD", "* ours", "+momentum", "two\nlines", "[0.5, 1]", "50 % of_it & $x$ \\alpha", "a^b~c{d}#e", "*", "["),
    *("\\\\", "\\", "{}", "}{", "^^", "~", "$$", "%", "-5", "'x' `y` \"z\" <a|b>", "!` ?` -- --- ,, ''", "a\tb"),
    *("é ü ñ å ç ő ą ð « »", "γ = 0.1, Ω, λ ≤ 2 × 10³", "x₂ → ∞ ½ ™ ﬁ", "метод", "方法 一", "手法", "שלום", "🙂"),
]
ENGINES = [name for name in ("pdflatex", "xelatex") if shutil.which(name)]


def compiled(folder, engine, text):
    """Return the log of a document, which LaTeX must be able to read."""
    (folder / "t.tex").write_text(text, encoding="utf-8")
    call = [engine, "-interaction=nonstopmode", "-halt-on-error", "t.tex"]
    done = subprocess.run(call, cwd=folder, capture_output=True, text=True, errors="replace")
    assert done.returncode == 0, done.stdout[-2000:]
    return done.stdout


def named(folder, names, **options):
    """Leave a study whose variants have these names."""
    for place, name in enumerate(names):
        run(folder / f"r{place}", name, 0, [9, 5, 1 + place % 2], **options)
    facts = {"name": "made", "claim": "", "runs": [f"r{place}" for place in range(len(names))]}
    (folder / "study.json").write_text(json.dumps(facts))
    return fedsim.load(folder)


@pytest.mark.skipif(not ENGINES, reason="no LaTeX is installed")
@pytest.mark.parametrize("engine", ENGINES)
def test_a_table_compiles_whatever_its_variants_are_called(tmp_path, engine):
    """Brackets, stars, all special characters, line breaks and other scripts need no package but booktabs."""
    text = written(named(tmp_path, NAMES).compare(to=("loss", 1)), "latex")
    document = r"\documentclass{article}\usepackage{booktabs}\begin{document}" + f"\n{text}\n" + r"\end{document}"
    compiled(tmp_path, engine, document)
    if shutil.which("pdftotext"):
        subprocess.run(["pdftotext", "-layout", "t.pdf"], cwd=tmp_path, check=True)
        shown = (tmp_path / "t.txt").read_text()
        assert all(name in shown for name in ("[1] D-SGD", "* ours", "two lines", "[0.5, 1]"))


@pytest.mark.parametrize(
    ("metric", "values", "cells"),
    [
        ("epsilon", [1.234, 2.5], ["$1.24$", "$2.50$"]),
        ("epsilon", [0.001231, 0.0011], ["$1.24$", "$1.10$"]),
        ("epsilon", [0.01201, 991.0], [r"$1.3{\cdot}10^{-2}$", r"$1.0{\cdot}10^{3}$"]),
        ("loss", [1.234, 2.5], ["$1.23$", "$2.50$"]),
    ],
)
def test_a_table_rounds_epsilon_up(tmp_path, metric, values, cells):
    """This holds for plain numbers, with a common power of ten, and with one for each number."""
    for name, value in zip("ab", values, strict=True):
        run(tmp_path / name, name, 0, [value], metric=metric)
    runs_by_variant = {name: [fedsim.load(tmp_path / name)] for name in "ab"}
    question = Question(metric, highest=False, cost="round")
    text = paper_table(question, {"": judge(question, runs_by_variant)}, set(), [])
    assert all(cell in text for cell in cells), text


def test_a_dash_stays_a_dash_and_two_hyphens_stay_two():
    """TeX must only be kept from joining the hyphens."""
    assert escaped("a\N{EN DASH}b--c") == r"a\textendash{}b-{}-c"


@pytest.mark.long
@given(st.text(max_size=12))
def test_no_character_of_a_name_is_a_command(name):
    """Without the commands that escape them, no special character is left, and braces are balanced."""
    text = re.sub(r"\\[&%$#_{}]", "", escaped(name))
    plain = re.sub(r"\\([A-Za-z]+|.)|\$[^$]*\$|\\fedsimother\{.\}", "", text)
    assert not set(plain) & set("&%$#_^~\\\n")
    assert text.count("{") == text.count("}")


@pytest.mark.skipif("pdflatex" not in ENGINES, reason="no LaTeX is installed")
def test_the_page_of_the_guide_compiles_and_nothing_is_too_wide(tmp_path):
    """Thirteen methods with long names, and four for each of three sizes: figures and tables fit a column of two."""
    page = re.search(r"^```latex\n(.*?)^```", PAGE.read_text(), re.M | re.S)[1]
    runs = [(f"method {k}, {k} local steps", s, [9, 5 + s, 3 - s / 9, 1]) for k in range(13) for s in range(3)]
    sizes = [
        (f"method {k}, n = {n}", s, [9, 5, 1 + k], {"reported_as": {"method": f"method {k}", "value": f"n = {n}"}})
        for k in range(4)
        for n in (8, 16, 32)
        for s in range(3)
    ]
    for found in (study(tmp_path / "fair", runs), study(tmp_path / "sizes", sizes, reported="topology.n")):
        found.plot(metric="loss", against="bytes", width="column", out=found.folder / "plots" / "distance.pdf")
        (found.folder / "plots" / "costs.tex").write_text(written(found.compare(to=("loss", 2.9)), "latex"))
    assert r"method 3 & -- & -- & -- \\" in (tmp_path / "sizes" / "plots" / "costs.tex").read_text()
    assert "Overfull" not in compiled(tmp_path, "pdflatex", page)
