"""A scenario file: parsed, completed with defaults, validated; its JSON Schema.

One report lists all errors, each with file, line and key, the given value, the allowed ones, and a suggestion. Unknown
keys, wrong types and impossible combinations are reported before anything runs.

- `kind` names a registered component, or a custom one as `package.module:Class` or `file.py:Class`, relative to the
  scenario. The hash of the file is recorded.
- Overrides apply in the order file, variant, `short`, command line. Another `X.kind` drops the other keys of `X`.
- `1e-3` is a number (PyYAML alone reads a string), and the loader is a safe one.
- Graph, data and partition have their own seeds, by default that of the file (`data_seed` in a resolved scenario). So
  they stay the same over the seeds of a study.
- A scenario makes one claim, and a claim compares. With `variants` or several `seeds` it is a study with one run each.
- `sweep` spans a grid over every variant, and `select` picks a cell on seeds that do not report results. A cell's
  folder is named by the hash of everything that its result depends on, so the folder is a cache. It is locked while its
  run is active, and a failed cell is a result, too.

A path starts in this package, or else in `fedsim`:

- How does a file become runs? `load.py` has the steps in their order.
- Which defaults does a table get? `defaults.py` derives them from the section `problem` alone, which
  `tests/search/tables.py` checks. `resolve.py` writes them into the section, and `run.json` has those of a frame.
- Which keys survive a new kind, and how does a Series reach its nodes? See `general_keys.py`; `node_values.py`,
  `topology/labelled_values.py`.
- Which baselines apply, and what is tuned? `baselines.py` adds variants, and `study/plan.py` checks them on the built
  problem; the spaces: `algorithms/spaces.py`.
- Where is custom code listed, in whichever form it comes? See `custom_code.py`, which also matches the stored names of
  objects; the class of a method: `algorithm_class` in `learning_rate.py`.
- How is custom code hashed? What a function reads: `system/reads.py`; the one walker: `fingerprint.py`; the parts
  of an object: `provided_objects.py`.
- Where is custom code checked? Classes and formulas: `invariants/`; a method in its run: `engine/rounds/rules.py`;
  losses: `problems/analytic/compiled_loss.py`.
"""
