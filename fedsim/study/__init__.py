"""Studies of several runs: variants, seeds, sweeps and tuning, and checks before the first run.

A path starts in this package, or else in `fedsim`:

- Which process executes which run? `execution/driver.py` chooses; a script's objects reach an executor through
  `execution/shipment.py`.
- Is a failed run a result, and may a run be reused? See `execution/outcomes.py`; the user's files:
  `components/user_code.py`; `open_files.py` there flushes the files that they leave open.
- Which cell does the open search try next, and where? `searches/open_search.py` names the runs of one search, and
  `scheduler.py` there advances many; on an executor: `searches/handover.py` in the command, and
  `searches/in_worker.py`.
- Which metrics does a trial compute? See `scenario/runs.py`, and `optional_curves` in `runtime/observing/gauge.py`;
  ties: `searches/lean_trials.py`.
- Do all ranks have the same objects? See `rank_agreement.py`; data, initial models and frozen weights:
  `runtime/inputs.py`.
"""
