"""Speed is measured here, and never asserted. `make bench` runs the main benchmarks."""
