"""The route table of the tracker's HTTP API.

Each operation in `state_machine.commands` and `cluster.api.types` registers its route when it is imported.
"""

from __future__ import annotations

from typing import Final

import cluster.api.types  # noqa: F401 - importing an operation declares its route
import state_machine.commands  # noqa: F401
from state_machine.schema.operations import DECLARED_ROUTES

ROUTES: Final = tuple(sorted(DECLARED_ROUTES, key=lambda route: (route.path, route.method)))
BY_NAME: Final = {route.name: route for route in ROUTES}

VERSION_HEADER: Final = "Trimaran-Version"  # The release of the client that sends a request.
