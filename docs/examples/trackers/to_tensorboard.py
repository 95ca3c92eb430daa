"""Logs a run for `tensorboard --logdir logs`: `fedsim run SCENARIO --hook to_tensorboard.py:TensorBoard`.

Trackers need whole numbers as steps, and merge the rows of one step. So the step is the number of the observation.
"""

import math

from torch.utils.tensorboard import SummaryWriter


class TensorBoard:
    def start(self, run, configuration):
        self.every = configuration["record"]["every"]
        self.writer = SummaryWriter(f"logs/{run}")
        self.writer.add_text("configuration", str(configuration))

    def __call__(self, run, now, horizon, row):
        step = math.ceil(round(now / self.every, 6))
        for name, value in row.items():
            if value is not None:  # a metric without a value yet
                self.writer.add_scalar(name, value, step)

    def end(self, run, files):
        self.writer.close()
