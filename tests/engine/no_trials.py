"""A decorator for tests that run a custom class, but are not about the trials that fedsim makes before such a run."""

from unittest.mock import patch

# The trials repeat the first rounds in blocks of several sizes, which takes longer than a small run.
without_trials = patch("fedsim.study.variants.block_dependence_warning", lambda prepared: None)
