"""A file that a scenario names can start processes, which import it again."""

import multiprocessing
from concurrent.futures import ProcessPoolExecutor

import pytest
import torch

from fedsim.components.user_code import load

pytestmark = pytest.mark.slow


@pytest.mark.long
@pytest.mark.parametrize("method", sorted({*multiprocessing.get_all_start_methods()} - {"fork"}))
def test_a_pool_runs_the_loaded_text_of_files_with_equal_names(method, tmp_path):
    """The files import a neighbour, and the last one is an edited version of the first."""
    (tmp_path / "helper_of_pool.py").write_text("ONE = 1\n")
    for folder, factor in ("a", 2), ("b", 3), ("a", 4):
        file = tmp_path / folder / "box.py"
        file.parent.mkdir(exist_ok=True)
        file.write_text(f"from helper_of_pool import ONE\ndef f(x):\n    return {factor} * x + ONE, __file__\n")
        module = load(f"{folder}/box.py", tmp_path)
        with ProcessPoolExecutor(1, multiprocessing.get_context(method)) as pool:
            assert pool.submit(module.f, 10).result() == (10 * factor + 1, str(file))


@pytest.mark.long
def test_the_workers_of_a_loader_read_a_dataset_of_the_file(tmp_path):
    text = "class Squares:\n    def __len__(self): return 3\n    def __getitem__(self, k): return k * k\n"
    (tmp_path / "client.py").write_text(text)
    loader = torch.utils.data.DataLoader(load("client.py", tmp_path).Squares(), batch_size=3, num_workers=1)
    assert [batch.tolist() for batch in loader] == [[0, 1, 4]]
