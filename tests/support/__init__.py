"""Helpers that tests of several folders share. `runs` builds prepared, advanced and interrupted runs."""
