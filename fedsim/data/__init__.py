"""Tables of records: where they come from, how they are cleaned, and what a problem sees of them.

A path starts in this package, or else in `fedsim`:

- Whose records does a rank have, and how are common facts combined? See `holding.py`; the files `node_*.py` have the
  sources; parts that need all records: `runtime/node_data.py`.
- Which preparation does epsilon cover? See `Data.statistics` in `records.py`; `ranges.py`; `with_steps_of` in
  `partition.py`; the discreet wording of notes: `notes.py`.
- How does a result predict raw rows? The fitted steps: `preparation.py`; new rows: `new_rows.py`; the meaning of
  outputs: `outputs.py`; `results/predictions.py`.
"""
