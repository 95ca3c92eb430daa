"""Observes a run: metrics, scores, frames, saved models, and signs of divergence or drift."""
