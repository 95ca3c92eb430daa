"""The command line. `main.py` lists the commands, and the modules `running`, `examining`, `presenting` and `listing`
define them.

A command imports only what it needs: `--help`, `list` and `schema` answer in less than 0.3 s. Progress bars appear if a
terminal is attached, on rank 0 only, and `--json` is for programs. The exit code is 0 after success, 2 for an error in
the input, and 1 for a failed run. Launchers are detected and never configured, so `mpirun -n 4 fedsim run s.yaml` and
`torchrun --nproc-per-node 4 -m fedsim run s.yaml` just work. The topology determines the number of nodes, independently
of the number of processes.
"""
