"""The notes on an imperfect channel that are known before a run. The feature adds those on what the run has sent."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from fedsim.api.channel import ON_OTHER_MESSAGES

if TYPE_CHECKING:
    from fedsim.runtime.prepared import Prepared


def notes_on_channel(p: Prepared) -> Iterator[str]:
    """Yield the notes on the theory, the messages and the costs of a method whose run has a channel."""
    section = p.scenario.components.get("channel")
    if section is not None and section.missing != "last" and not section.withholds:
        yield "channel.missing has no effect, because there is no drop or delay"
    channel = p.scenario.imperfect_channel
    if channel is None:
        return
    yield "channel: the guarantee and the default step size of a method assume a perfect channel"
    if difference := p.algorithm.other_messages:
        yield f"channel: {p.algorithm.called} {ON_OTHER_MESSAGES}. {difference}"
    if p.setting.privacy is not None and channel.noise:
        yield "channel.noise: epsilon is that of a perfect channel, since this noise earns no privacy"
    if p.platform is not None and channel.withholds:
        yield "channel: drops and delays do not change cluster_seconds. Each round is timed with all its messages"
