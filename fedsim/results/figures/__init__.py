"""The parts of a figure: panels, axes, fonts, and drawings of graphs, partitions and experts.

The public function that uses them is in `results/plots.py`.

These modules may import matplotlib and `results.comparison`, and never run a scenario.
"""
