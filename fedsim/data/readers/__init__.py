"""Readers of tables: they turn CSV, Parquet, Excel and other files into columns of numbers and categories.

`formats.py` selects the reader of a file. The kinds of data that scenarios name are in `data/files.py`.

Readers may import the other modules of `data`, but no problem.
"""
