"""All themes, and the choice of a seed among them."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Final

from chaos_tests.folders.private_users import PRIVATE_THEMES, PrivateUsers
from chaos_tests.folders.purging_users import PURGE_THEMES, PurgingUsers
from chaos_tests.folders.users import THEMES
from chaos_tests.folders.workstation import Workstation


class Team(PrivateUsers, PurgingUsers):
    """Users who can take the steps of every theme."""


type TeamAction = Callable[[Team, Workstation], str]

SECRET_THEMES: Final = (*PRIVATE_THEMES, *PURGE_THEMES)
ACTIONS: Final[dict[str, tuple[TeamAction, ...]]] = {**THEMES, **PRIVATE_THEMES, **PURGE_THEMES}
# The other themes keep a daemon from seeing a new secret, or lift exclusions, which is consent.
_COMPANIONS: Final = ("outages", "outages", "accidents", "watch-limit")


def choose_themes(seed: int, rng: random.Random) -> list[str]:
    """Return two or three themes. Every third seed is about secrets."""
    if seed % 3 == 2:
        return [*rng.sample(SECRET_THEMES, rng.choice((1, 2))), rng.choice(_COMPANIONS)]
    return rng.sample(sorted(THEMES), rng.choice((2, 2, 3)))
