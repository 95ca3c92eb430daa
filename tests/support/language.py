"""A small language model that has the form of those in the library transformers, and its records."""

import torch
from torch import nn


class Tied(nn.Module):
    """A small language model as in the library transformers: named inputs, an object as output, and tied weights."""

    def __init__(self, words=11, width=8):
        super().__init__()
        self.embedding, self.unused = nn.Embedding(words, width), nn.Parameter(torch.ones(3))
        self.hidden, self.norm = nn.Linear(width, width), nn.LayerNorm(width)
        self.head = nn.Linear(width, words, bias=False)
        self.head.weight = self.embedding.weight

    def forward(self, input_ids=None, attention_mask=None):
        """Return the scores of the next token at every place."""
        x = self.embedding(input_ids) * attention_mask[..., None]
        return Output(self.head(self.norm(x + nn.functional.gelu(self.hidden(x)))))


class Output:
    def __init__(self, logits):
        self.logits = logits


def texts(count=12, places=6):
    tokens = torch.randint(11, (count, places + 1), generator=torch.Generator().manual_seed(1))
    named = {"input_ids": tokens[:, :-1], "attention_mask": torch.ones(count, places, dtype=torch.int64)}
    return named, tokens[:, 1:]
