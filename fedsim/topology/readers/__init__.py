"""Readers of graph files, with one module for each family of formats.

`files.py` selects the reader of a file, and `listed.py` turns the edges that it lists into a graph.

Readers may import `components` and `errors`, but nothing else of fedsim.
"""
