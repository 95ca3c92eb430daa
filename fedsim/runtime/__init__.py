"""Builds, simulates, observes and saves a single run.

A path starts in this package, or else in `fedsim`:

- When does a run observe, save a checkpoint and stop? See `play.py`; a row: `observing/gauge.py`; postponed rows:
  `observing/backlog.py`; the limits of costs: `engine/limits.py`.
- When has a run converged or diverged? See `observing/convergence.py`, whose tests are in each checkpoint; the runs
  that need a horizon: `build.py`; `observing/divergence.py`.
- Which metrics does a large problem leave out? See `space_out_costly_metrics` in `observing/gauge.py`, and
  `has_slow_optimum` in `observing/metrics.py`; the optimum of workers: `shared_optima.py`.
- Which model is evaluated on which records? See `SCORED` in `columns.py`; `observing/scores.py`.
- When does a row restore the global generators? If a hook or other custom code could notice: `replaces_generators` in
  `engine/rounds/run.py`.
- Which client is on which node? See `pairs.py`; names and ambiguous numbers: `topology/site_names.py`.
- Which command corrects a refused, diverged or poor run? See `advice/advisor.py`; for missing keys `study/refusals.py`;
  its text: `results/advice.py`.
- What does a resumed run keep? See `parameters.py`, `solutions.py`, `system/kept_rules.py`; a sweep of another version:
  `study/continuing/earlier_versions.py`.
- Does a private run protect its data, and which steps does it refuse? The default: `scenario/own_data.py`; the steps:
  `protection.py`; hidden constants: `setting.py`. A new key of `data` or a new partition must declare itself in
  `tests/privacy/test_protection.py`.
"""
