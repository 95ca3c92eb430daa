"""Readers of graph files, with one module for each family of formats.

`files.py` selects the reader of a file, and `listed.py` turns the edges that it lists into a graph.

Outside of `topology`, readers import only from `api`, `components`, `errors` and `formats`.
"""
