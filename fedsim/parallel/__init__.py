"""Processes of a job: transports, common operations, and detection of failed processes.

A path starts in this package, or else in `fedsim`:

- When do all ranks meet? See `runtime/job_advancer.py`; how they find a common round without waiting: `meetings.py`;
  the settings that force them: `runtime/previews/rank_costs.py`.
- Why does a message take one delay? See `gloo.py`; collectives: `transport.py`.
- How far may a rank lead, and when is it stuck? See `leads.py`; the watched phases: `collectives.py`; work or blocking:
  `cpu_use.py`.
"""
