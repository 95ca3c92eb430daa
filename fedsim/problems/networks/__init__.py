"""Training of torch modules: gradients, losses and metrics of a network, with one row of parameters for each node.

`module.py` is the problem, and `problems/network.py` builds it from a scenario or from `fedsim.Network`. The
architectures of fedsim are in `problems.models`.

| part | files |
|---|---|
| A step function of the model and a batch defines the loss. | `steps.py`, `feeds.py`, `tasks.py` |
| Without the user's `step`, the other arguments write a default one. | `forms.py`, `objective.py`, `losses.py` |
| One loop calls the step for each node. It defines the result. | `loop.py` |
| A shortcut needs a proof, and a trial can only veto it. | `proof.py`, `row_gradients.py`, `comparison.py` |
| Private methods clip the gradients of single records. | `single_records.py`, `layer_records.py` |

A node owns a row `[x | buffers]` of a module (`layout.py`). Algorithms see x, which contains the trained parameters.
Personal parameters, which stay on their node, are the last ones. Buffers are numbers that the module itself changes
during training, such as running statistics. A node also owns the Python attributes that its steps change. All other
tensors are shared by the nodes, and must stay constant. Dropout, augmentation and random numbers of a Dataset follow a
seed that depends on the run, the node and the number of sampled batches. On the CPU, results are identical bit for bit
for any block size and number of processes. Losses and metrics are computed in evaluation mode.

These modules may import `api`, `data` and the other problems, but no black box.
"""
