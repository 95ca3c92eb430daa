"""These tests measure the noise of protecting runs, or their models."""

from support.system_noise import noise_of_module, noise_of_test

__all__ = ["noise_of_module", "noise_of_test"]
