"""Reads LEAF's JSON files, and folders of images. This example first writes small files in both forms."""

import json
from pathlib import Path

import datasets
import numpy as np
from PIL import Image
from torch import nn

import fedsim

Path("leaf").mkdir()
Path("leaf/part0.json").write_text(json.dumps({"user_data": {user: {"x": [[0.0] * 4, [1.0] * 4], "y": [0, 1]} for user in "ab"}}))
for name in ("a/cat", "a/dog", "b/cat", "b/dog"):
    Path("photos", name).mkdir(parents=True)
    Image.new("L", (2, 2)).save(f"photos/{name}/0.png")

# LEAF: files with the records of several users.
users = {user: own for file in sorted(Path("leaf").glob("*.json")) for user, own in json.loads(file.read_text())["user_data"].items()}
model = nn.Sequential(nn.Flatten(), nn.Linear(4, 2))
leaf = fedsim.Network(model, clients={user: (np.array(own["x"]), np.array(own["y"])) for user, own in users.items()})

# Images in photos/USER/CLASS/.
files = sorted(Path("photos").glob("*/*/*.png"))
columns = {"image": list(map(str, files)), "label": [file.parent.name for file in files], "user": [file.parts[-3] for file in files]}
images = datasets.Dataset.from_dict(columns).cast_column("image", datasets.Image())
photos = fedsim.Network(model, images, partition={"kind": "column", "column": "user"})

for problem in (leaf, photos):
    algorithm = {"kind": "fedavg", "optimiser": {"kind": "sgd", "step": 0.1}}
    result = fedsim.run(topology={"kind": "server", "n": 2}, problem=problem, algorithm=algorithm, schedule={"horizon": 1})
    assert result.facts["problem"]["partition"]["names"] == ["a", "b"]
