"""The results of a run: its folder, tables and figures.

The folder has `scenario.yaml` (resolved), `run.json` (status, versions, machine, seed, digest, constants, totals and
the provenance of the algorithm), `metrics.parquet`, `checkpoint/`, `plots/`, and `trace` if one was recorded. It has no
pickles. A run reports an error if its folder already contains results.

- Metrics are appended to an Arrow stream during the run, which can be read at any moment.
- Files are written under a temporary name and then renamed. A killed run leaves the old file or the new one.
- A resumed run equals an uninterrupted one, bit for bit. A checkpoint holds state, clocks, counters, the memory of
  compressors, counts, the privacy ledger and the length of the metrics. Its manifest of hashes is renamed last. The
  checkpoint before it is kept, and used if the last one is damaged.
- A folder contains its own inode number. fedsim therefore recognises a copy, or the folder of another user, and runs no
  code that such a folder refers to without the user's consent (`ownership.py`).
- Ranks stop and save only at points that rank 0 announces.

The *digest* of a run is a SHA-256 over the final state and the counts (`fedsim/runtime/digest.py`). `name`, `record`,
`checkpoint` and `engine` do not affect it. The digest of a study combines those of its runs, in order.

A path starts in this package, or else in `fedsim`:

- What may others see of a run that protects its data? See `results/protected.py`; its page: `report/protected.py`.
- Where is a trial without a folder? In the table of `trials.py`, which `RunFolder` reads and writes in place of the
  files; `journal.py` gives it a folder if it needs one.
- What does a study compare, and who wins? `comparison/question.py` reads a run, also for tuning; in that folder,
  `standings.py` judges, `decision.py` decides what the answer says, and `conclusion.py` has its words.
- How does logic recognise a note or a mistake? By its code, and never by its words: `Coded` in `errors.py`;
  `note_codes.py` stores the codes.
- Which module does `model()` return, and what does a process keep of it? `models.py`, which caches it without its
  weights; the state outside of its `state_dict`: `unlisted_state.py`.
"""
