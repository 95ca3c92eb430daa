"""The hash in `run.json` and `study.json`."""

import hashlib
import json
import math
from pathlib import Path

import pytest

import fedsim
from fedsim.errors import InputError
from fedsim.results.folder import read_facts, write_facts

FACTS = {
    "texts": ["a,\n  b", " \u2028\x85é\r", "\\n"],
    " key,\n": {"empty": {}, "none": [], "table": [[1, 2], [3, 4]]},
    "objects": [{"value": -0.0}, [{"value": 1e-300}], {}, math.inf],
}


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """A file with `FACTS`."""
    write_facts(tmp_path / "run.json", FACTS)
    return tmp_path / "run.json"


def test_the_hash_is_that_of_the_parsed_entries(file: Path) -> None:
    """The stored hash equals that of `json.dumps` of the other entries, which earlier versions check."""
    entries = json.loads(file.read_text())
    stored_hash = entries.pop("sha256")
    assert stored_hash == hashlib.sha256(json.dumps(entries).encode()).hexdigest()


def test_another_layout_is_no_damage(file: Path) -> None:
    """A file has the same facts after another program has changed its layout."""
    file.write_text(json.dumps(json.loads(file.read_text()), indent=4))
    assert read_facts(file, ()).items() >= FACTS.items()


def test_a_changed_number_is_damage(file: Path) -> None:
    """fedsim rejects a file in which one number of a table has changed."""
    file.write_text(file.read_text().replace("[3, 4]", "[3, 5]"))
    with pytest.raises(InputError, match="not what was written"):
        read_facts(file, ())


def test_keys_with_the_same_text_are_no_damage(file: Path) -> None:
    """A file stays readable if two keys become the same text, so that parsing drops one of them."""
    write_facts(file, {"rates": {1: 0.1, "1": 0.2}})
    assert read_facts(file, ())["rates"] == {"1": 0.2}


def test_a_name_without_its_hash_gets_the_whole_name_as_advice(tmp_path: Path) -> None:
    """The folders of tuned runs end in a hash, which users leave out."""
    (tmp_path / "mine-seed0-0848c7").mkdir()
    write_facts(tmp_path / "mine-seed0-0848c7" / "run.json", FACTS)
    with pytest.raises(InputError, match=r"neither a run .* such as .*mine-seed0-0848c7$"):
        fedsim.load(tmp_path / "mine-seed0")
