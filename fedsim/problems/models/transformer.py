"""A small character-level transformer, decoder only."""

from __future__ import annotations

import torch
from torch import nn

from fedsim.errors import InputError
from fedsim.problems.models.layers import Gelu


class Block(nn.Module):
    """Causal attention, followed by two linear layers. Both parts have a layer norm and a skip connection."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self._heads = heads
        self.norm1 = nn.LayerNorm(width)
        self.norm2 = nn.LayerNorm(width)
        self.mixed = nn.Linear(width, 3 * width)  # attention: the queries, keys and values
        self.joined = nn.Linear(width, width)  # attention: the output projection, which combines the heads
        self.wide = nn.Linear(width, 4 * width)  # feed-forward network: the hidden layer
        self.narrow = nn.Linear(4 * width, width)  # feed-forward network: the output layer
        self.gelu = Gelu()

    def forward(self, x: torch.Tensor, is_future: torch.Tensor) -> torch.Tensor:
        """Apply the block to `x [batch, length, width]`. `is_future [length, length]` is the causal mask."""
        x = x + self.joined(self._attention(self.norm1(x), is_future))
        return x + self.narrow(self.gelu(self.wide(self.norm2(x))))

    def _attention(self, x: torch.Tensor, is_future: torch.Tensor) -> torch.Tensor:
        """Return the attention for `x [batch, length, width]`. `is_future [length, length]` is the causal mask."""
        batch, length, width = x.shape
        # The linear layer `mixed` projects x to the queries, keys and values of all heads at once.
        projections = self.mixed(x).view(batch, length, 3, self._heads, -1)
        # Each of the three is [batch, heads, length, width / heads].
        query, key, value = projections.permute(2, 0, 3, 1, 4).unbind()
        scores = query @ key.transpose(2, 3) * (width // self._heads) ** -0.5
        weights = scores.masked_fill(is_future, -torch.inf).softmax(dim=3)
        return (weights @ value).transpose(1, 2).reshape(batch, length, width)


class Transformer(nn.Module):
    """Embeddings of characters and positions, blocks with attention, a layer norm and a linear layer.

    With texts of 64 characters, an alphabet of 78, and the default sizes, the model has 32,062 parameters. The initial
    weights are torch's default, except for the embeddings, whose standard deviation is 0.1. The model only uses exp,
    erf and matrix products, so that the models of all nodes can be computed in one call.

    Args:
        features: length of the input texts, in characters.
        outputs: size of the alphabet.
        width: length of the embeddings.
        heads: number of attention heads. It must divide `width`.
        layers: number of blocks.

    Raises:
        InputError: `heads` does not divide `width`.
    """

    def __init__(self, features: int, outputs: int, width: int = 32, heads: int = 4, layers: int = 2) -> None:
        """Create the layers for texts of `features` characters from an alphabet of `outputs` characters."""
        super().__init__()
        if min(width, heads, layers) < 1:
            raise InputError(f"problem.arguments: got width {width}, heads {heads} and layers {layers}. Use at least 1")
        if width % heads:
            raise InputError(f"problem.arguments: {heads} heads do not divide a width of {width}")
        self.character = nn.Embedding(outputs, width)
        self.place = nn.Embedding(features, width)
        for table in (self.character, self.place):
            nn.init.normal_(table.weight, std=0.1)
        self.blocks = nn.ModuleList([Block(width, heads) for _ in range(layers)])
        self.norm = nn.LayerNorm(width)
        self.linear = nn.Linear(width, outputs)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Return scores `[m, places, outputs]` for the character that follows each one of `x [m, places]` (int64)."""
        place = torch.arange(x.shape[1], device=x.device)
        hidden = self.character(x) + self.place(place)
        is_future = place[None, :] > place[:, None]  # Entry (i, j) is true if place j comes after place i.
        for block in self.blocks:
            hidden = block(hidden, is_future)
        return self.linear(self.norm(hidden))
