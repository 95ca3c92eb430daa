"""Predicts with copies of result folders in a new process, which knows nothing of their runs."""

import pickle
import shutil
import sys
import warnings
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

import fedsim
from fedsim.results.ownership import adopt


class Question(NamedTuple):
    """Raw rows for a run's folder, the arguments of `predict`, and a function that creates its `module`."""

    folder: Path
    rows: Any
    which: tuple[Any, ...] = ()
    create: Any = None


class Answer(NamedTuple):
    """The predictions for the rows as they are, with reversed named columns, and for the first rows one by one."""

    values: Any = None
    permuted: Any = None
    singly: Any = None
    probabilities: Any = None
    said: str = ""


def in_new_process(questions):
    from support.launching import run_helper

    file = Path("questions.pickle").resolve()
    file.write_bytes(pickle.dumps(questions))
    run_helper("local", 1, "predicting", file)
    return [Answer(*fields) for fields in pickle.loads(file.read_bytes())]


def answer(question, copy):
    if not copy.exists():
        adopt(shutil.copytree(question.folder, copy))
    rows = question.rows
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", UserWarning)
        try:
            model = fedsim.Predictor(copy, *question.which, module=question.create and question.create())
            values = model.predict(rows)
            permuted = model.predict(rows[rows.columns[::-1]]) if hasattr(rows, "columns") else values
            singly = np.concatenate([model.predict(rows[k : k + 1]) for k in range(3)])
            probabilities = None if values.dtype.kind == "f" else model.predict_proba(rows)
        except fedsim.InputError as error:
            return Answer(said=str(error))
    return Answer(values, permuted, singly, probabilities, " ".join(str(warning.message) for warning in caught))


if __name__ == "__main__":
    file = Path(sys.argv[1])
    answers = [answer(one, file.with_name(f"copy-of-{one.folder.name}")) for one in pickle.loads(file.read_bytes())]
    file.write_bytes(pickle.dumps([*map(tuple, answers)]))
