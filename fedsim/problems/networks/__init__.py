"""Training of torch modules: gradients, losses and metrics of a network, with one row of parameters for each node.

`module.py` is the problem, and `problems/network.py` builds it from a scenario or from `fedsim.Network`. `plain.py`
defines the result, and `row_gradients.py` takes the shortcuts that agree with it. The architectures of fedsim are in
`problems.models`.

A node owns a row `[x | buffers]` of a module (`layout.py`). Algorithms see x, which contains the trained parameters.
Personal parameters, which stay on their node, are the last ones. Buffers are numbers that the module itself changes
during training, such as running statistics. All other tensors are shared by the nodes. Records with several inputs are
stored as one tensor, and the network receives them by name (`reader.py`). Dropout, augmentation and random numbers of a
Dataset follow a seed that depends on the run, the node and the number of sampled batches. Models with random numbers or
running statistics are computed node by node. On the CPU, their results are identical bit for bit for any block size and
number of processes. Losses and metrics are computed in evaluation mode.

These modules may import `api`, `data` and the other problems, but no black box.
"""
