"""The file with the messages of Flower and of the app."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable
from pathlib import Path

LOG = "app.log"


def last_error(file: Path, start: int) -> str:
    """Return the first line of the last error that flwr has written after the byte `start`, or an empty text."""
    if file.is_file():
        text = file.read_bytes()[start:].decode(errors="replace")
    else:
        text = ""
    # `log_to` writes lines such as "2025-01-31 12:00:00,123 ERROR text".
    errors = re.findall(r"^[\d :,-]+ ERROR (.*)", text, re.MULTILINE)
    return errors[-1] if errors else ""


def log_to(file: Path) -> Callable[[], None]:
    """Append the messages of flwr to a file. Return a function that ends this.

    Several processes may write to the file. It may also contain the messages of an interrupted run, or, if the user has
    chosen the folder of the app for the results, those of the app.
    """
    logger = logging.getLogger("flwr")
    # Processes on other hosts may not have the folder of the run.
    exists = file.parent.is_dir()
    if exists:
        handler = logging.FileHandler(file, "a", encoding="utf-8")
    else:
        handler = logging.NullHandler()
    handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s"))
    previous_handlers = list(logger.handlers)
    logger.handlers[:] = [handler]

    def end() -> None:
        logger.handlers[:] = previous_handlers
        handler.close()

    return end
