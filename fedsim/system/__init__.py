"""Services of the machine and of libraries: compiled kernels, threads, processes, memory, generators and modules."""
