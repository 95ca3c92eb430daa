"""Problems that offer only function values: test functions, attacks on classifiers, and users' functions and commands.

A user function or command may raise an error, hang or crash, and fedsim cannot guarantee reproducible results for it.
A failed evaluation returns nan to its node, and all zeroth-order methods continue without this value. Only the problem
handles retries, penalties, time limits and constraints.

These modules may import `api`, `data` and the other problems, but no network.
"""
