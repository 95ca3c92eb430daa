"""Code belongs to fedsim, to a library, or to the user."""

from pathlib import Path

import numpy as np
import pytest
import torch

import fedsim
from fedsim.components import user_code
from fedsim.results.folder import RunFolder
from fedsim.system.authors import is_user_file, is_user_module
from fedsim.system.tensor_bytes import tensor_bytes


def test_libraries_on_the_path_are_not_the_users_code(tmp_path, monkeypatch):
    """Installed packages are libraries in any folder. Modules next to them and editable sources are the user's."""
    files = {
        "prefix/site-packages/of_prefix/__init__.py": "",
        "target/of_target/__init__.py": "from . import inner",
        "target/of_target/inner.py": "",
        "target/of_target-1.dist-info/RECORD": "of_target/__init__.py,,\nof_target/inner.py,,\n",
        "target/editable-1.dist-info/RECORD": "__editable__.editable-1.pth,,\n",
        "target/next_to_it.py": "",
        "source/editable/__init__.py": "",
        "source/editable.egg-info/SOURCES.txt": "editable/__init__.py\n",
        "mine.py": "import of_prefix, of_target.inner, next_to_it, editable",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    for folder in ("prefix/site-packages", "target", "source"):
        monkeypatch.syspath_prepend(tmp_path / folder)
    assert set(user_code.files_of("mine.py", tmp_path)) == {"next_to_it", "editable"}


def test_modules_without_a_file_belong_to_their_package():
    """Compiled parts of Python and of libraries are not the user's, whereas a script and this test are."""
    assert not any(map(is_user_module, ["builtins", "os", "torch._C._nn", "torch.ops", "fedsim.errors"]))
    assert all(map(is_user_module, ["__main__", __name__]))


@pytest.mark.parametrize("index", [(slice(1), -1), (1, 2), (slice(0), 1), (slice(None), slice(1, None, 2))])
def test_bytes_of_a_tensor_ignore_its_strides(index):
    """Any view of a tensor has the bytes that NumPy gives, even one number with a stride above 1."""
    array = np.arange(12.0).reshape(3, 4)
    assert tensor_bytes(torch.from_numpy(array)[index]).tobytes() == array[index].tobytes()


@pytest.mark.slow
def test_a_run_that_has_hashed_a_library_still_resumes(tmp_path, monkeypatch):
    """Version 0.5.0 recorded libraries on PYTHONPATH. Only a change of the user's own modules stops such a run."""
    library = tmp_path / "site-packages"
    library.mkdir()
    (library / "hashed_library.py").write_text("")
    helper = tmp_path / "hashed_helper.py"
    helper.write_text("")
    (tmp_path / "box.py").write_text("import hashed_helper, hashed_library\ndef cost(x, node): return x @ x")
    monkeypatch.syspath_prepend(library)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(user_code, "is_user_file", lambda file: Path(file).is_relative_to(tmp_path))
    result = fedsim.run(
        topology={"kind": "server", "n": 2},
        problem={"kind": "function", "function": "box.py:cost", "dim": 2},
        algorithm={"kind": "fedzo", "local_steps": 1},
        schedule={"horizon": 1},
        checkpoint={"every": 1},
        folder="run",
    )
    assert "module hashed_library" in result.facts["inputs"]
    RunFolder(result.folder).write_run(result.facts | {"inputs": result.facts["inputs"] | {"versions": None}})
    monkeypatch.setattr(user_code, "is_user_file", is_user_file)

    helper.write_text("changed = True")
    with pytest.raises(fedsim.InputError, match=": hashed_helper changed"):
        fedsim.resume("run", overrides={"schedule.horizon": 2})
    helper.write_text("")
    assert fedsim.resume("run", overrides={"schedule.horizon": 2}).last("round") == 2
