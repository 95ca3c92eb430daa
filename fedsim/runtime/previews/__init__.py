"""What `fedsim check` finds out about a run before its start: errors of the first round, times and traffic."""
