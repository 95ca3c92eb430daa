"""To be deleted together with its call in `machine.py`."""


def adapt_kernel_cache() -> None:
    """Do nothing."""
