"""Runs apps that were written for Flower (`ServerApp` and `ClientApp`) without changing them.

An app decides by itself how many rounds there are, and who sends what to whom. fedsim only takes the place of the
network: `grid.py` gives the app's server the interface that it expects, `client_calls.py` calls its clients, and
`runner.py` makes the rounds of a run from the messages between them.

| question | file |
|---|---|
| What does the folder of an app contain? | `app_folder.py` |
| Which parts of `flwr` does fedsim use? | `internals.py`, the only file that imports `flwr` |
| How are the app's modules imported? | `components.py` |
| Who calls the clients if there are several processes? | `workers.py`; after `mpirun` or `torchrun` also `ranks.py` |
| What happens if a client does not reply? | `workers.py` |
| Why do results not depend on the number of processes? | `FirstCalls` in `client_calls.py` |
| How long does the app take on a cluster? | `clock.py` |
| How does an interrupted run continue? | `reply_log.py` |
| How does a scenario refer to an app? | `scenario.py` |
"""
