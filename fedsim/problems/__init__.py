"""The objectives of the nodes. There are three families, each in a folder: `analytic`, `networks` and `black_boxes`.

This folder has what they share: the keys of scenarios (`parameters.py`, `network.py`), composite terms, the weights of
the nodes, held-out records and the minimiser. `models` has architectures of neural networks.

Problems may import `api`, `data` and `components`, but no engine, no scenario and no result.

A path starts in this package, or else in `fedsim`:

- What defines the gradient of a network, and when is a shortcut used? `networks/loop.py` calls the step; `proof.py`
  there permits the shortcuts in `networks/row_gradients.py`, and threads.
- Which Python state belongs to a node, and when is a Dataset cached? See `system/attributes.py`,
  `system/node_states.py`, `system/shared_state.py`; `reading.py`.
- What does a custom kind receive, and which attributes may it have? See `problems/custom.py`; `reserved.py`.
- How is a custom loss compiled and checked? Its facts and keys: `linear_losses.py`; `analytic/compiled_loss.py`; its
  optimum: `newton.py` there.
- How is `mu` estimated if the intercept has no penalty? See `_estimated_mu` in `analytic/compiled.py`, which
  `runtime/setting.py` gives to methods, with the curvatures of the mean objective; dual gradients: `local_problems.py`.
- What is checked of a formula or a loss? See `runtime/formula_checks.py` and `invariants/formulas.py`; Huber's `delta`
  and the start: `runtime/advice/losses.py`.
- In which batches do metrics read a network's records? See `networks/metric_batches.py`. Methods keep
  `Loop.evaluation_size`, because `record` enters no digest.
- What changes if each node has its own term? See `_has_node_terms` and `_is_program` in `api/problem.py`; the
  methods: `scenario/combinations.py`; the metrics: `runtime/observing/formulas.py`.
- Why is a `Program` right in any units? `conic.py` fits units to the data, and verifies solutions and verdicts.
  `program.py` joins the nodes' programs, and gives each `node_program.py` its units and prices.
  `algorithms/relaxed_admm.py` only learns how large the data are, and which nodes take part in each coupled constraint.
- How does a term get the names and units of columns? `regularised.py` fits it, and `by_column.py` computes.
- How do logarithms and whole numbers reach a method, and which variables does a user's program get? See `Box` in
  `black_boxes/constraints.py`; `probes_around` in `algorithms/estimators.py`; projected gradients:
  `black_boxes/user_functions.py`; `environment_without_job` in `system/processes.py`.
- At which points do checks and the probe call a problem? `trial_points.py` passes them through its term.
"""
