"""Commands that use the trained model of a run."""

from __future__ import annotations

import json
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fedsim.errors import InputError, few, printable
from fedsim.files import writing

if TYPE_CHECKING:
    from fedsim.results.result import Result

Run = Annotated[Path, typer.Argument(help="The folder of a finished run.")]
Node = Annotated[
    str | None,
    typer.Option(
        help="Number or name of the node whose model is used, or mean (default). A name of digits is '\"2\"'."
    ),
]
Best = Annotated[bool, typer.Option("--best", help="Use the best mean model (see `keep` in scenarios).")]

TORCH_SUFFIXES = ("", ".pt", ".pth", ".bin", ".ckpt", ".torch", ".tar")


def predict(
    folder: Annotated[Path, typer.Argument(help="The folder of a finished run, or the model of `fedsim export`.")],
    rows: Annotated[Path, typer.Argument(help="The new rows, with the raw columns of the training data.")],
    file: Annotated[Path, typer.Argument(help="The CSV file to write, with one line for each row.")],
    node: Node = None,
    best: Best = False,
    proba: Annotated[bool, typer.Option("--proba", help="Add the probability of each class.")] = False,
) -> None:
    """Predict a class, or a number in the units of the target, for each raw row. This needs no training data."""
    from fedsim.results.ownership import refuse_as_output
    from fedsim.results.predictions import Predictor
    from fedsim.results.result import load_run

    if file.suffix.lower() != ".csv":
        raise InputError(f"{file}: fedsim writes the predictions as CSV. Give a name that ends in .csv")
    run = None if folder.is_file() else load_run(folder)
    refuse_as_output(file, [run] if run else [], [rows, folder])
    with _warnings_as_notes():
        n_rows = Predictor(run or folder, _which_model(node, best))._write(rows, file, with_probabilities=proba)
    print(f"{n_rows:,} predictions: {file}")


def export(
    folder: Run,
    file: Annotated[Path, typer.Argument(help="The file to write, such as model.pt.")],
    node: Node = None,
    best: Best = False,
) -> None:
    """Write the state_dict of a trained network to a file. For other problems, write the vector x.

    If the classes have names, FILE.classes.json lists them in the order of the outputs. For tables and arrays,
    FILE.preparation.json has the columns, the categories and the scaling, with which others can `predict`. For a
    private run, FILE.privacy.json has the guarantee, that of its study, the covered accuracy, the settings and the
    costs.
    """
    import torch

    from fedsim.results.exported_model import preparation_of
    from fedsim.results.models import read_model, read_unlisted
    from fedsim.results.ownership import refuse_as_output
    from fedsim.results.predictions import notes_on_choice
    from fedsim.results.result import load_run

    run = load_run(folder)
    refuse_as_output(file, [run])
    which = _which_model(node, best)
    # The notes on this instance do not concern the file, which lacks all state outside of the `state_dict`.
    model, _ = read_model(run.complete_folder, which, trained_in=run.folder)
    for note in notes_on_choice(run, which):
        _note(note)
    if isinstance(model, torch.nn.Module):
        tensors = model.state_dict()
        unlisted = read_unlisted(run.complete_folder)
        if names := [*unlisted.trained, *unlisted.constants]:
            _note(
                f"the state_dict does not list {few(names)}. If these are random or trained, a new instance may have"
                " other outputs than the run's model. In that case, train it with persistent buffers"
            )
    else:
        tensors = {"x": torch.from_numpy(model)}
    with writing(file), file.open("wb") as opened:
        torch.save(tensors, opened)
    print(f"{len(tensors)} tensors, {sum(t.numel() for t in tensors.values()):,} numbers: {file}")
    if file.suffix.lower() not in TORCH_SUFFIXES:
        _note(f"{file} has the format of torch.save, although its name ends in {file.suffix}. Read it with torch.load")

    classes = run.classes
    classes_have_names = classes != [str(number) for number in range(len(classes))]
    if classes_have_names:
        classes_file = file.with_name(f"{file.name}.classes.json")
        with writing(classes_file):
            classes_file.write_text(json.dumps(classes, ensure_ascii=False), encoding="utf-8")
        print(f"{len(classes)} classes: {classes_file}")
    _export_preparation(run, preparation_of(file))
    _export_guarantee(run, file.with_name(f"{file.name}.privacy.json"))


def _export_guarantee(run: Result, file: Path) -> None:
    from fedsim.results.folder import to_json
    from fedsim.results.privacy_total import total_around
    from fedsim.results.protected import covered_facts

    with writing(file):
        file.unlink(missing_ok=True)  # That of an earlier export would not belong to the new model.
        if "privacy" in run.facts:
            facts = covered_facts(run, total_around(run))
            file.write_text(f"{to_json(facts)}\n", encoding="utf-8")
            print(f"{facts['statement'][0]}: {file}")
            for line in facts["statement"][1:]:
                print(f"  {printable(line)}")


def _export_preparation(run: Result, file: Path) -> None:
    from fedsim.results.folder import PREPARATION
    from fedsim.results.predictions import completed_outputs, fitted_in, may_predict

    # That of an earlier export would not belong to the new model.
    with writing(file):
        file.unlink(missing_ok=True)
    if not may_predict(run):
        return
    try:
        fitted = fitted_in(run)
    except InputError as error:
        _note(f"the preparation is left out. {error}")
        return
    if fitted.uncovered:
        _note(f"{run.folder / PREPARATION} is left out, because epsilon does not cover {'; '.join(fitted.uncovered)}")
        return
    with writing(file):
        fitted._replace(outputs=completed_outputs(fitted.outputs, run)).write(file)
    print(f"preparation of the inputs: {file}")


def _which_model(node: str | None, best: bool) -> int | str | None:
    """Return the model that the options `--node` and `--best` select: `mean`, `best`, a node, or None without them."""
    if node is None:
        return "best" if best else None
    if best:
        raise InputError("--best selects the mean model of all nodes. Remove --node")
    return int(node) if node.removeprefix("-").isdecimal() else node.strip('"')


@contextmanager
def _warnings_as_notes() -> Iterator[None]:
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", UserWarning)
        yield
    for note in dict.fromkeys(str(warning.message) for warning in caught):
        _note(note.removeprefix("predict: "))


def _note(text: str) -> None:
    typer.echo(f"note: {printable(text)}", err=True)
