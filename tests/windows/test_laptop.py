"""A user's first steps on Windows, with the installed `fedsim` command. `make test-windows` runs them under Wine."""

import os
import re
import signal
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

import fedsim
from fedsim.errors import shell_word
from fedsim.system.processes import end

pytestmark = [pytest.mark.skipif(sys.platform != "win32", reason="needs Windows"), pytest.mark.timeout(900)]

README = (Path(__file__).parents[2] / "README.md").read_text(encoding="utf-8")
CAPTURED = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "encoding": "utf-8", "errors": "replace"}
# This is the command line of a study that is long enough for workers. It reports the start of each.
WITH_WORKERS = """
import sys
from fedsim.__main__ import main
from fedsim.study.execution import short_runs
from fedsim.study.execution import worker_pool

worker_pool.LONG_WAIT_SECONDS = 0
short_runs.may_fork = lambda: True  # A sweep then leaves all runs to workers.
sys.addaudithook(lambda event, facts: event == "subprocess.Popen" and "worker_pool" in facts[1] and print("new worker"))
main()
"""
# Like the key, this reaches every process of a console.
PRESS_CTRL_C = """
import ctypes, sys
kernel = ctypes.windll.kernel32
kernel.FreeConsole()
assert kernel.AttachConsole(int(sys.argv[1]))
kernel.SetConsoleCtrlHandler(None, True)
assert kernel.GenerateConsoleCtrlEvent(0, 0)
"""
# This metric keeps a run busy for minutes, until the file `slow` is removed.
BRAKE = """
import os, time

def brake(models, round):
    if round >= 5 and os.path.exists("slow"):
        open(f"{os.getpid()}.busy", "w").close()
        time.sleep(2)
    return 0.0
"""
RING = """
topology: {kind: ring, n: 16}
problem: {kind: logistic, l2: 0.01, data: {kind: breast_cancer, normalise: columns, bias: true, held_out: 0.2}}
algorithm: {kind: dproxsgt, eta: 0.05, batch: {size: 8}}
schedule: {horizon: 200}
"""
FOLDER = "R&D (2)"


@pytest.fixture(autouse=True)
def _laptop(tmp_path, monkeypatch):
    """The machine has two cores, and the scenario has CRLF, in a folder with a space and an umlaut."""
    folder = tmp_path / "Jörg's work"
    folder.mkdir()
    monkeypatch.chdir(folder)
    monkeypatch.setenv("FEDSIM_CORES", "2")
    Path("ring.yaml").write_text(RING)
    Path("with_workers.py").write_text(WITH_WORKERS)


def block(language):
    return re.search(rf"^```{language}\n(.*?)^```", README, re.M | re.S)[1]


def cmd(line):
    """Return the output of a line in `cmd`. This also waits for all workers, since they hold the same pipe."""
    done = subprocess.run(line, shell=True, check=False, **CAPTURED)
    assert done.returncode == 0, done.stdout
    assert "fedsim killed it" not in done.stdout
    return done.stdout


@contextmanager
def busy(n_processes, *command):
    """Start slow runs in a new console, and yield the command's process and the ids of those that simulate."""
    Path("brake.py").write_text(BRAKE)
    Path("slow").touch()
    line = [*command, "record={every: 1, scores: {brake: 'brake.py:brake'}}", "--folder", FOLDER]
    with subprocess.Popen(line, creationflags=subprocess.CREATE_NO_WINDOW, **CAPTURED) as process:
        try:
            while len(ids := [int(file.stem) for file in Path().glob("*.busy")]) < n_processes:
                assert process.poll() is None, process.stdout.read()
                time.sleep(0.5)
            yield process, ids
        finally:
            process.kill()
            Path("slow").unlink()


def test_the_examples_of_the_readme_print_its_numbers():
    """The scenario and the Python script give the results that the README shows."""
    for text, name in re.findall(r"```\w+\n(# file: (\S+)\n.*?)```", README, re.S):
        Path(name).write_text(text)
    command, _, table = re.search(r"^\$ (.*?)^```", README, re.M | re.S)[1].partition("\n...\n")
    assert table.startswith("variant")
    assert table in cmd(command)
    Path("example.py").write_text(block("python"))
    assert re.search(r"^print.*  # (.*)", block("python"), re.M)[1] in cmd("python example.py")


def test_the_quickstart_ends_with_two_workers():
    """The workers exit by themselves, and the table appears."""
    output = cmd("python with_workers.py run quickstart")
    assert output.count("new worker") == 2
    assert re.search(r"^SDP rates +\d", output, re.M), output


def test_a_tuned_study_ends_with_workers_and_has_short_paths():
    """Its files stay within the 95 characters below its folder that the reference states. Wine has no limit."""
    tuning = '"algorithm={kind: dproxsgt}" "select={metric: loss, trials: 4, seeds: 2}" baselines=[]'
    output = cmd(f"python with_workers.py run ring.yaml {tuning} schedule.horizon=20 seeds=2 --no-plot --folder tuned")
    assert "new worker" in output
    assert [run.last("round") for run in fedsim.load("tuned").runs] == [20, 20]
    assert max(len(str(file.relative_to("tuned"))) for file in Path("tuned/tuning").rglob("*")) <= 95


def test_a_killed_run_resumes():
    """The run counts as interrupted, its lock is free, and it ends with the numbers of an uninterrupted run."""
    with busy(1, "fedsim", "run", "ring.yaml", "checkpoint.every=4") as (process, ids):
        assert fedsim.load(FOLDER).status == "running"
        os.kill(ids[0], signal.SIGTERM)  # On Windows, no handler sees this.
        process.communicate(timeout=120)
    assert Path(FOLDER, "checkpoint", "manifest.json").exists()
    assert fedsim.load(FOLDER).status == "interrupted"
    assert fedsim.resume(FOLDER).digest == fedsim.run("ring.yaml").digest


@pytest.mark.parametrize(
    ("command", "n_runs"),
    [(["fedsim", "run", "ring.yaml"], 1), ([sys.executable, "with_workers.py", "sweep", "ring.yaml", "seeds=2"], 2)],
    ids=["run", "workers"],
)
def test_ctrl_c_saves_checkpoints_and_prints_the_command_that_resumes(monkeypatch, command, n_runs):
    """A run and the workers of a study stop without a traceback. The command works in `cmd`, and changes no number."""
    with busy(n_runs, *command) as (process, _):
        subprocess.run([sys.executable, "-c", PRESS_CTRL_C, str(process.pid)], check=True)
        output, _ = process.communicate(timeout=120)
    assert process.returncode == 1, output
    assert "Traceback" not in output
    assert len(list(Path(FOLDER).rglob("checkpoint/manifest.json"))) == n_runs, output
    monkeypatch.setenv("FEDSIM_CORES", "1")
    cmd(re.search(r"`(fedsim resume .*?)`", output)[1])
    assert fedsim.load(FOLDER).runs[0].digest == fedsim.run("ring.yaml").digest


def test_a_printed_word_passes_through_cmd():
    """A program receives paths and overrides as fedsim has meant them."""
    words = ["Jörg's (2)", r"runs\R&D", "a^2|b>c", 'drop=["a&b", "c"]', "my runs\\", r"a\"b", "", "top 10%", "a,b;c!"]
    Path("words.py").write_text("import sys; print(ascii(sys.argv[1:]))")
    assert cmd(f"python words.py {' '.join(map(shell_word, words))}").strip() == ascii(words)


def test_a_process_that_ignores_its_parent_is_ended():
    """Its pipe closes, too, although the python.exe of an environment starts a second process."""
    script = "import time; print(flush=True); time.sleep(300)"
    process = subprocess.Popen([sys.executable, "-c", script], **CAPTURED)
    process.stdout.readline()
    end(process)
    process.communicate(timeout=60)
    assert process.returncode != 0
