"""Logs a run to Weights & Biases: `fedsim run SCENARIO --hook to_wandb.py:WandB`.

On a machine without internet access, set `WANDB_MODE=offline`, and upload the run later with `wandb sync`.

Trackers need whole numbers as steps, and merge the rows of one step. So the step is the number of the observation.
"""

import math

import wandb


class WandB:
    def start(self, run, configuration):
        self.every = configuration["record"]["every"]
        self.run = wandb.init(project=configuration["name"], name=run, config=configuration)

    def __call__(self, run, now, horizon, row):
        step = math.ceil(round(now / self.every, 6))
        self.run.log(row, step=step)

    def end(self, run, files):
        for file in files:
            self.run.save(str(file), base_path=str(file.parent), policy="now")
        self.run.finish()
