"""Errors point to the user's code."""

import pytest

from fedsim.errors import own_line
from fedsim.system.modules import globals_of


@pytest.mark.parametrize("folder", ["site-packages", "dist-packages"])
def test_installed_packages_are_not_user_code(folder):
    """An error inside a library points to the user's call, also with the system Python of Debian or Ubuntu."""
    library = {}
    exec(compile("def fail(): raise ValueError", f"/opt/python3/{folder}/library.py", "exec"), library)
    with pytest.raises(ValueError) as caught:
        library["fail"]()
    assert own_line(caught.value).startswith(__file__)


@pytest.mark.parametrize(("folder", "is_searched"), [("site-packages", False), ("dist-packages", False), ("own", True)])
def test_only_the_globals_of_user_code_are_searched(folder, is_searched):
    """The global variables of an installed library are not taken for the user's state."""
    library = {"state": 1}
    exec(compile("def read(): return state", f"/opt/python3/{folder}/library.py", "exec"), library)
    assert ("state" in globals_of(library["read"])) == is_searched
