"""Only the traces of this process are stamps."""

import time

import pytest

from fedsim.system.stamps import stamp_remover


@pytest.mark.parametrize(
    "as_text",
    [
        str,
        time.ctime,
        lambda t: time.strftime("%Y%m%d-%H%M%S", time.localtime(t)),
        lambda t: time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(t)),
        lambda t: time.ctime(t)[:-4] + "CET " + time.ctime(t)[-4:],
    ],
)
def test_the_present_time_is_a_stamp_and_yesterday_is_none(as_text):
    """The rest of a text still counts."""
    now = time.time()
    without_stamps = stamp_remover()
    assert without_stamps(f"summer {as_text(now)}") == without_stamps(f"summer {as_text(now - 70)}") == "summer \0"
    assert without_stamps(f"summer {as_text(now - 86400)}") != "summer \0"
