"""Work on stored runs: resuming, restarting, extending and repeating them.

A path starts in this package, or else in `fedsim`:

- Are these the same inputs? The parts and their comparison: `results/inputs.py`; those of a built problem:
  `runtime/inputs.py` and `runtime/probe.py`; the policy of `resume`: `changes.py`; of sweeps: `study/outdated.py` and
  `study/sweep_folders.py`.
- How does a restarted job find its folders? Its names and starts: `system/job.py`; the rule: `restarts.py`; the marks
  of its calls: `marks.py`; new connections: `parallel/torchrun.py`.
"""
