"""Logs a run to MLflow: `fedsim run SCENARIO --hook to_mlflow.py:MLflow`.

Trackers need whole numbers as steps, and merge the rows of one step. So the step is the number of the observation.
"""

import math

import mlflow


class MLflow:
    def start(self, run, configuration):
        self.every = configuration["record"]["every"]
        mlflow.set_experiment(configuration["name"])
        mlflow.start_run(run_name=run)
        mlflow.log_dict(configuration, "scenario.json")
        mlflow.log_params(configuration["algorithm"])

    def __call__(self, run, now, horizon, row):
        step = math.ceil(round(now / self.every, 6))
        mlflow.log_metrics({name: value for name, value in row.items() if value is not None}, step=step)

    def end(self, run, files):
        for file in files:
            mlflow.log_artifact(str(file))
        mlflow.end_run()
