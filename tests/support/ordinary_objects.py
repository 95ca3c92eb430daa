"""A user's script with ordinary objects, each of which serves two calls. It stops every second call halfway.

With the argument `finish`, it lets all calls end, and prints their folders and the numbers of computed rounds.
"""

import json
import logging
import sys
import threading

import datasets
import networkx as nx
import numpy as np
import pandas as pd
import peft
import scipy.sparse
import tokenizers
import torch
import transformers
from torch import nn

import fedsim
from fedsim.algorithms.extra import NIDS

X = np.random.default_rng(0).normal(size=(32, 3))
y = np.arange(32) % 2
SGD = {"kind": "decentralized_sgd", "lr": 0.1}


class Images(torch.utils.data.Dataset):
    def __init__(self, transform):
        self.transform = transform

    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        return self.transform(torch.tensor(X[index], dtype=torch.float32)), y[index]


class Simulator:
    def __init__(self):
        self.lock = threading.Lock()
        self.log = logging.getLogger("simulator")
        self.centre = torch.ones(2, dtype=torch.float64)

    def __call__(self, node, x):
        with self.lock:
            return ((torch.as_tensor(x) - self.centre) ** 2).sum()


class BlackBox(Simulator):
    def __call__(self, x, node):
        return float(super().__call__(node, x))


def frame():
    """The first start computes the frame, and the second one reads it from a cache."""
    try:
        return pd.read_parquet("frame.parquet")
    except FileNotFoundError:
        table = pd.DataFrame(X, columns=list("abc")).assign(site=pd.Categorical(["n", "s"] * 16), ill=y)
        table.to_parquet("frame.parquet")
        return table


def language_model():
    """The second start finds the tokens in the cache of `datasets`."""
    torch.manual_seed(0)
    tokenizer = transformers.AutoTokenizer.from_pretrained("pretrained")
    texts = datasets.load_from_disk("texts")
    records = texts.map(lambda row: tokenizer(row["text"], truncation=True, max_length=4), remove_columns="text")
    model = transformers.AutoModelForSequenceClassification.from_pretrained("pretrained")
    model = peft.get_peft_model(model, peft.LoraConfig(task_type="SEQ_CLS", r=2, target_modules=["query", "value"]))
    collate = transformers.DataCollatorWithPadding(tokenizer)
    return fedsim.Network(
        model, records.shuffle(seed=0), step=lambda model, batch: model(**batch).loss, collate=collate
    )


def download():
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({"pad": 0, "good": 1, "bad": 2}, unk_token="pad"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="pad").save_pretrained("pretrained")
    sizes = {"hidden_size": 4, "num_hidden_layers": 1, "num_attention_heads": 1, "intermediate_size": 4}
    transformers.BertModel(transformers.BertConfig(vocab_size=3, **sizes)).save_pretrained("pretrained")
    datasets.Dataset.from_dict({"text": ["bad", "good good"] * 8, "label": [0, 1] * 8}).save_to_disk("texts")


def calls():
    yield "arrays", {"problem": {"kind": "least_squares", "data": (X, X[:, 0])}, "topology": nx.path_graph(2)}
    yield "sparse", {"problem": {"kind": "logistic", "l2": 0.1, "data": (scipy.sparse.csr_array(X), y)}}
    yield "frame", {"problem": fedsim.Network("softmax", frame(), label="ill")}
    yield "transforms", {"problem": fedsim.Network(nn.LazyLinear(2), Images(lambda x: x + 0.1 * torch.randn(3)))}
    yield "hooks", {"problem": fedsim.Network(nn.Sequential(nn.LazyLinear(2)), (X, y))}
    yield "lambda", {"problem": fedsim.Formula(lambda node, x: (x - X[0, 0]).square().sum(), 2, {"x": 2})}
    yield "lock", {"problem": fedsim.Formula(Simulator(), 2, {"x": 2}), "algorithm": NIDS(eta=0.1)}
    yield (
        "box",
        {"problem": {"kind": "function", "function": BlackBox(), "dim": 2}, "algorithm": {"kind": "fzoos_gossip"}},
    )
    yield "adapters", {"problem": language_model()}


def main(finishes):
    if not finishes:
        download()
    outcomes = {}
    for name, sections in calls():
        for seed in (0, 1):
            rounds = []

            def watch(run, now, *_, stops=seed and not finishes, rounds=rounds):
                rounds.append(now)
                if stops and now == 3:
                    raise KeyboardInterrupt

            common = {"topology": {"kind": "path", "n": 2}, "algorithm": SGD, "schedule": {"horizon": 4}}
            common |= {"record": {"every": 1}, "checkpoint": {"every": 2}, "name": f"{name}{seed}", "seed": seed}
            try:
                folder = fedsim.run(common | sections, progress=watch).folder
            except KeyboardInterrupt:
                continue
            outcomes[folder.name] = len(rounds)
    print(json.dumps(outcomes))


if __name__ == "__main__":
    main(finishes="finish" in sys.argv)
