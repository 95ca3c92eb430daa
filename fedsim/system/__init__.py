"""Services of the machine and of libraries: compiled kernels, threads, processes, memory, generators and modules.

A path starts in this package, or else in `fedsim`:

- How does a custom function get `rng`, `round` or `models`? See `named_arguments.py`; formulas: `moment.py`; metrics:
  `runtime/observing/model_metrics.py`.
- What does a user's function read? See `reads.py`; changes of it: `shared_state.py`; hashes: `scenario/fingerprint.py`.
- Why can the cache of kernels not run old code? `kernels.py` names each entry by its content, and writes it before the
  index.
- What depends on the version of Python? See `annotations.py`; `tests/system/test_versions.py` has the known cases, and
  `test_private_names.py` there the private names of libraries.
- What is different on macOS and Windows? See `files.py`, `locks.py`, `processes.py`, `memory.py`,
  `parallel/signals.py`; quotes in printed commands: `shell_word` in `errors.py`.
"""
