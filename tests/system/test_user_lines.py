"""Errors point to the user's code."""

import pytest

from fedsim.errors import own_line


@pytest.mark.parametrize("folder", ["site-packages", "dist-packages"])
def test_installed_packages_are_not_user_code(folder):
    """An error inside a library points to the user's call, also with the system Python of Debian or Ubuntu."""
    library = {}
    exec(compile("def fail(): raise ValueError", f"/opt/python3/{folder}/library.py", "exec"), library)
    with pytest.raises(ValueError) as caught:
        library["fail"]()
    assert own_line(caught.value).startswith(__file__)
