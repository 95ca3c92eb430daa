"""Arguments and options that several commands share."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

ScenarioFile = Annotated[
    Path, typer.Argument(help="A scenario file, or the name of a scenario that comes with fedsim.", show_default=False)
]
ScenarioOrFolder = Annotated[
    Path,
    typer.Argument(
        help="A scenario file, a folder of results (with overrides or a new --folder), or the name of a scenario that"
        " comes with fedsim (`fedsim list scenario`).",
        show_default=False,
    ),
]
Overrides = Annotated[list[str] | None, typer.Argument(help="Overrides: KEY=VALUE, e.g. algorithm.gamma=0.1 seed=3.")]
Short = Annotated[bool, typer.Option("--short", help="Run the short version that the scenario defines under `short`.")]
NoProgress = Annotated[bool, typer.Option("--no-progress", help="Do not show a progress bar.")]
NoPlot = Annotated[bool, typer.Option("--no-plot", help="Do not create figures.")]
Hooks = Annotated[
    list[str] | None,
    typer.Option(
        "--hook",
        metavar="FILE.PY:NAME",
        help="Call this function or class with the configuration, every row of metrics and the final files.",
    ),
]
Json = Annotated[bool, typer.Option("--json", help="Print one JSON object, for programs.")]
