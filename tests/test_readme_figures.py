"""The README's commands that need no download print the figures that it quotes."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.launching import cli

from fedsim.scenario.shipped import shipped

ROOT = Path(__file__).parents[1]
README = (ROOT / "README.md").read_text(encoding="utf-8")
WITHOUT_DOWNLOAD = ["paper/dadao-graphs", "paper/router-granite"]


def quoted(pattern):
    """Return the numbers at the groups of a pattern in the README."""
    return [float(number.replace(",", "")) for number in re.search(pattern, README).groups()]


def printed(scenario, folder):
    done = cli("run", scenario, "--folder", folder / "run", "--no-plot", cwd=folder)
    assert done.returncode == 0, done.stderr
    return done.stdout


def first_cell(output, variant):
    """Return the number that follows a variant's name in a printed table."""
    return float(re.search(rf"^{variant}  +([\d.,]+)", output, re.MULTILINE)[1].replace(",", ""))


def test_this_file_knows_the_scenarios_of_the_readme():
    """A new command in its table needs a test here, unless it needs a download."""
    names = re.findall(r"`(paper/[\w-]+)`", README)
    assert [
        name for name in names if "data get" not in " ".join(shipped()[name].read_text().split())
    ] == WITHOUT_DOWNLOAD


@pytest.mark.slow
def test_the_example_gets_the_rivals_of_the_headline(tmp_path):
    """The plan also counts the custom method."""
    for text, name in re.findall(r"```\w+\n(# file: (\S+)\n.*?)```", README, re.DOTALL):
        (tmp_path / name).write_text(text)
    done = cli("check", "compare.yaml", "baselines=all", cwd=tmp_path)
    n_rivals = int(re.search(r"tune (\d+) variants", done.stdout + done.stderr)[1]) - 1
    assert quoted(r"with (\d+) tuned rivals") == quoted(r"tunes all (\d+) methods") == [n_rivals]


@pytest.mark.slow
@pytest.mark.long
def test_the_first_examples_print_what_the_readme_shows(tmp_path):
    """These are the table of `compare.yaml`, and the comment in the script. The custom loss runs, too."""
    for text, name in re.findall(r"```\w+\n(# file: (\S+)\n.*?)```", README, re.DOTALL):
        (tmp_path / name).write_text(text)
    output = printed("compare.yaml", tmp_path)
    assert re.search(r"\$ fedsim run compare.yaml\n\.\.\.\n(.*?)```", README, re.DOTALL)[1] in output
    old, new = re.search(r"replace `(.*?)` with `(.*?)`", README).groups()
    (tmp_path / "hinge.yaml").write_text((tmp_path / "compare.yaml").read_text().replace(old, new))
    done = cli("run", "hinge.yaml", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert "not reached" not in done.stdout
    script = re.search(r"```python\n(.*?)```", README, re.DOTALL)[1]
    done = subprocess.run([sys.executable, "-c", script], cwd=tmp_path, capture_output=True, text=True, check=True)
    assert f"  # {done.stdout.splitlines()[-1]}\n" in script


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.timeout(900)
def test_the_sdp_saves_the_quoted_communications(tmp_path):
    """The table has the communications to a precision that all graphs reach."""
    output = printed("paper/dadao-graphs", tmp_path)
    assert re.search(r"^variant +communications to", output, re.MULTILINE)
    assert "not reached" not in output
    costs = [first_cell(output, variant) for variant in ("grid, SDP", "grid, uniform")]
    assert costs == quoted(r"needs ([\d,]+) communications with optimal rates, and ([\d,]+) with uniform")


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.timeout(900)
def test_balancing_lowers_the_overload_as_quoted(tmp_path):
    """The README quotes the global sum, with two digits."""
    output = printed("paper/router-granite", tmp_path)
    overloads = [float(f"{first_cell(output, variant):.2g}") for variant in ("no balancing", "global sum")]
    assert overloads == quoted(r"overload falls from ([\d.]+) to (\d\.\d+)")


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.timeout(3600)
def test_diff2_has_the_quoted_slopes(tmp_path, monkeypatch, capsys):
    """The page on the papers quotes them. No table shows a slope, so the output names the command that computes it."""
    assert "`python -m benchmarks.papers diff2-rate FOLDER`" in printed("paper/diff2-rate", tmp_path)
    monkeypatch.syspath_prepend(ROOT)
    from benchmarks import papers

    monkeypatch.setattr(papers, "RESULTS", tmp_path)
    papers.main("diff2-rate", str(tmp_path / "run"))
    medians = capsys.readouterr().out.partition("median errors")[2]
    slopes = [float(re.search(rf"^{name} .* (\S+)$", medians, re.MULTILINE)[1]) for name in ("DIFF2-GD", "DP-GD")]
    page = (ROOT / "docs" / "papers.md").read_text(encoding="utf-8")
    assert "with the exponents {:.2f} and {:.2f} |".format(*slopes) in page
