"""Checks of the invariants in `docs/design.md`. They run a class in all ways that must give the same results.

Library functions may change their order of summation, or the last bit of an exponential, with the number of rows in a
call. The following measures keep results independent of this number:

- Oracles and matrix helpers compute a single row as two equal rows. Algorithms never see the second one.
- Sigmoid, softplus and similar functions are built from exp, log1p and tanh.
- MKL runs in its strict mode (`MKL_CBWR`), and torch uses one thread per rank. Both are set before the first operation,
  and `run.json` records them.

Tests check every algorithm and problem with odd sizes, blocks of 1, 2, 3 and 7 rows, and random partitions.
"""
