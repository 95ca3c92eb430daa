"""Previews of a run for `fedsim check`: a rehearsal of the first round, and predictions of time and traffic."""
