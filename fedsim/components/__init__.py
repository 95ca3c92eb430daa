"""Builds objects from the names in a scenario: `registry` finds the class, and `factory` creates the object.

A path starts in this package, or else in `fedsim`:

- Is a key valid, and can the sections be combined? See `factory.py`, with its messages in `mistakes.py`;
  `scenario/combinations.py`; keys without an effect: `runtime/unused_keys.py`.
- May this folder's code run? `trust.py` stops it, and `results/ownership.py` decides.
"""
