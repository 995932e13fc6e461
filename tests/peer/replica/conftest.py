from __future__ import annotations

import pytest

from testkit.peers.devices import Devices
from testkit.peers.replicas import Crew


@pytest.fixture
async def crew(devices: Devices) -> Crew:
    """A group whose owner, Ana, is online."""
    made = Crew(devices)
    await made.start("ana")
    return made
