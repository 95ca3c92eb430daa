"""Compressors, and the compressed packets that nodes send.

A custom method declares a compressor as a key, and sends the compressed packet of a value:

    compress: Compression = TopK(ratio=0.1)                          # compress: {kind: top_k, ratio: 0.1}

    packet = compressed(self.compress, v, rng, "x")                  # packet.dense: what receivers compute with
    mixed = await Mix(packet)
"""

from fedsim.compression.compressors import (
    QSGD,
    Compression,
    Compressor,
    Identity,
    LowPrecision,
    Natural,
    Quality,
    RandomK,
    Sign,
    TopK,
    Uniform,
    compressed,
    compressed_by_server,
)
from fedsim.compression.packets import Bits, Packed

__all__ = [
    "QSGD",
    "Bits",
    "Compression",
    "Compressor",
    "Identity",
    "LowPrecision",
    "Natural",
    "Packed",
    "Quality",
    "RandomK",
    "Sign",
    "TopK",
    "Uniform",
    "compressed",
    "compressed_by_server",
]
