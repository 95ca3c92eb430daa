"""Work on stored runs: resuming, restarting, extending, repeating, and setting aside those that are outdated."""
