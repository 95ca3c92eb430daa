"""The tests of clusters read the forecast of a check, and never its certificate."""

import importlib

import pytest


@pytest.fixture(autouse=True)
def _no_certificates(monkeypatch):
    """A check skips its search for a certified rate, which solves several semidefinite programs."""
    monkeypatch.setattr(importlib.import_module("fedsim.study.check"), "try_quick_proof", lambda prepared: None)
