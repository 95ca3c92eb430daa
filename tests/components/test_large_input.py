"""Input that is too large, and names or files that other programs would misread."""

import bz2
import gzip
import io
import tracemalloc
import zipfile

import networkx as nx
import numpy as np
import pandas as pd
import pytest

import fedsim
from fedsim.data.readers.formats import table_columns
from fedsim.errors import InputError
from fedsim.formats import compressed
from fedsim.results import clients
from fedsim.system.memory import group_limits
from fedsim.topology.rates.files import read_rates, write_rates
from fedsim.topology.topology import Topology


def zipped(content, name="a.csv"):
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr(name, content)
    return file.getvalue()


PACKERS = {"a.gz": gzip.compress, "a.bz2": bz2.compress, "a.zip": zipped, "a.npz": lambda data: zipped(data, "a.npy")}


@pytest.mark.parametrize(("name", "pack"), PACKERS.items())
def test_a_file_that_unpacks_beyond_the_limit_is_rejected_before_it_fills_the_memory(name, pack, monkeypatch):
    """The limits are a thousand times smaller here. A file just below them is read."""
    monkeypatch.setattr(compressed, "LARGEST", 1 << 20)
    monkeypatch.setattr(compressed, "PIECE", 1 << 14)
    large = pack(bytes(4 << 20))
    tracemalloc.start()
    with pytest.raises(InputError, match=r"here: this file of [\d,]+ bytes unpacks to more than"):
        compressed.decompressed(name, large, "here")
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 3 << 19 or pack is bz2.compress  # whose decoder alone takes 4 MB
    small = pack(bytes(1 << 20))
    assert compressed.decompressed(name, small, "here")[1] in (bytes(1 << 20), small)


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("a.csv", gzip.compress(b"x,y\n1,2\n"), r"this file is compressed\. Add \.gz to its name"),
        ("a.csv", zipped(b"x,y\n1,2\n"), r"Add \.zip to its name, or give a spreadsheet"),
        ("a.csv.gz", b"x,y\n1,2\n", r"damaged, or is no \.gz file"),
        ("a.csv.gz", bz2.compress(b"x,y\n1,2\n"), r"damaged, or is no \.gz file"),
        ("a.csv.zip", zipped(gzip.compress(b"x,y\n1,2\n")), "compressed twice"),
    ],
    ids=["gzip", "zip", "plain", "bzip2", "nested"],
)
def test_a_wrong_ending_gets_an_error_that_names_the_cause(name, content, message, tmp_path):
    """Only the ending says how a file is opened."""
    (tmp_path / name).write_bytes(content)
    with pytest.raises(InputError, match=message):
        table_columns(tmp_path / name)


@pytest.mark.parametrize(
    ("entry", "tree", "name"),
    [("0::/slurm/job/step", "", "memory.max"), ("4:cpu,memory:/slurm/job/step", "memory", "memory.limit_in_bytes")],
)
def test_the_memory_limit_of_a_job_is_found_in_a_parent_group(entry, tree, name, tmp_path):
    """Slurm limits the job, while the process belongs to a step without a limit."""
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/cgroup").write_text(f"{entry}\n")
    job = tmp_path / "sys/fs/cgroup" / tree / "slurm/job"
    (job / "step").mkdir(parents=True)
    (job / "step" / name).write_text("max\n")
    (job / name).write_text("8589934592\n")
    assert group_limits(tmp_path) == (8 << 30,)


def test_names_stay_text_in_tables_of_clients_and_of_rates(tmp_path):
    """Spreadsheets see no formula, LaTeX sees no code after a line break, and the rates can be read again."""
    frame = pd.DataFrame({"records": [3], "tests": [1], "=1+1": [0.5]}, index=pd.Index(["@a"], name="client"))
    frame.attrs = {"baselines": {"=1+1": "=1+1"}, "metric": "loss", "notes": ["a\n\\input{b}"]}
    assert clients.written(frame, "csv").splitlines() == ["client,records,tests,'=1+1", "'@a,3,1,0.5"]
    assert clients.written(frame, "latex").endswith("% a \\input{b}")
    (tmp_path / "graph.csv").write_text("u,v\n=1+1,@b\n@b,c\n")
    graph = Topology.from_networkx(nx.path_graph(["=1+1", "@b", "c"]))
    write_rates(tmp_path / "rates.csv", graph, np.array([0.25, 0.75]))
    assert "'=1+1" in (tmp_path / "rates.csv").read_text()
    assert read_rates("rates.csv", graph, tmp_path).tolist() == [0.25, 0.75]


def test_result_files_have_no_further_array(tmp_path):
    """NumPy below 2.2 would save the option `allow_pickle` as data."""
    data = {"kind": "synthetic_classification", "samples": 10, "dim": 2}
    result = fedsim.run(
        topology={"kind": "server", "n": 2},
        problem={"kind": "logistic", "data": data, "partition": {"kind": "iid", "held_out": 0.3}},
        algorithm={"kind": "allreduce_sgd", "eta": 0.1},
        schedule={"horizon": 2},
        cluster={"compute": {"gradient_seconds": 1}, "links": {"upload": 1}},
        folder=tmp_path,
    )
    files = list(result.folder.rglob("*.npz"))
    assert len(files) >= 3
    assert not [file for file in files if "allow_pickle.npy" in zipfile.Path(file).root.namelist()]


def spreadsheet(file, rows, sheets=()):
    book = pytest.importorskip("openpyxl").Workbook()
    for row in rows:
        book.active.append(row)
    for name in sheets:
        book.create_sheet(name)
    book.save(file)
    return file


def test_a_spreadsheet_is_read_like_its_csv_file(tmp_path):
    """The text None is a category, and a warning names the sheets that are not read."""
    file = spreadsheet(tmp_path / "a.xlsx", [["pain", "y"], ["None", 1], ["Mild", 0], ["None", 0]], ["Other"])
    with pytest.warns(UserWarning, match="reads the first sheet, 'Sheet', and not 'Other'"):
        columns = table_columns(file)
    (tmp_path / "a.csv").write_text("pain,y\nNone,1\nMild,0\nNone,0\n")
    assert list(columns["pain"]) == list(table_columns(tmp_path / "a.csv")["pain"]) == ["None", "Mild", "None"]


def test_a_spreadsheet_that_is_cut_off_or_not_computed_is_rejected(tmp_path):
    """Scripts write formulas without their values, which would become missing cells."""
    file = spreadsheet(tmp_path / "a.xlsx", [["x", "y"], [1, "=A2*2"], [2, "=A3*2"]])
    with pytest.raises(InputError, match="cell B2 has a formula without a value"):
        table_columns(file)
    file.write_bytes(file.read_bytes()[:-100])
    with pytest.raises(InputError, match=r"a\.xlsx"):
        table_columns(file)
