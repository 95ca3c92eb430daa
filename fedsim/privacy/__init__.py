"""Differential privacy: accounting (`gaussian`, `sampled`, `ledger`), noise calibration and clipping.

Neighbouring relations, sensitivities and their proofs follow Murata & Suzuki, *DIFF2*, ICML 2023 (arXiv 2302.03884),
with exact Gaussian accounting instead of the closed formula of the paper.

A path starts in this package, or else in `fedsim`:

- How are single records clipped? See `clipping.py`; the forms of their gradients: `problems/record_forms.py`; for
  networks, `problems/networks/single_records.py` picks a form by shared trials on node 0; many small nodes at once:
  `engine/clipped_gradients.py`.
- Why is pairwise noise private? The proof and the variances: `pairwise.py`; the draws: `engine/features/guard.py`; the
  attack: `tools/audit/coalitions.py`.
"""
