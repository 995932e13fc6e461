"""Plays one seed of the folder campaign. `campaign.play` starts it as the init process of new namespaces.

It prints each step, and then one line with the result. The exit code is 0 only if all checks have passed.
"""

from __future__ import annotations

import json
import os
import random
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from chaos_tests.folders import disks
from chaos_tests.folders.audit import ask_for_secrets, check_disks
from chaos_tests.folders.checks import CLAIMING_STATES
from chaos_tests.folders.ledger import Ledger
from chaos_tests.folders.observer import Observer
from chaos_tests.folders.product import Product, Rejected
from chaos_tests.folders.themes import ACTIONS, SECRET_THEMES, Team, TeamAction, choose_themes
from chaos_tests.folders.users import EVERYDAY, REPAIRS, Users
from chaos_tests.folders.versions import fetch_versions
from chaos_tests.folders.violation import Violation
from chaos_tests.folders.workstation import Workstation

RESTING_STATES: Final = (*CLAIMING_STATES, "paused", "needs-answer", "blocked", "skipped")
ROUND_WAIT_SECONDS: Final = 1.5  # The users then go on, although a device is still busy.
CONVERGE_SECONDS: Final = 8.0  # The wait at the start and at the end, when nothing hinders sync.


class Run:
    def __init__(self, seed: int, python: Path, folder: Path, themes: Sequence[str]) -> None:
        self._rng = rng = random.Random(seed)
        self._started_at = time.monotonic()
        self._themes = themes or choose_themes(seed, rng)
        # With every fourth seed, nothing fits into the history stores, so that some versions are gone.
        self._has_history = seed % 4 != 3
        self._product = Product(python, folder, history_size="auto" if self._has_history else "1K")
        modes = ["two-way", "two-way", *rng.choice(([], [], ["two-way"], ["receive-only"]))]
        if "downloads" in self._themes:
            modes = [*modes[: rng.choice((1, 1, 2))], ""]
        self._devices = [
            Workstation(self._product, name, folder, mode=mode, has_small_disk="small-disks" in self._themes)
            for name, mode in zip(("ana", "ben", "cho"), modes, strict=False)
        ]
        self._folder, self._history = folder, ""
        self._ledger = ledger = Ledger()
        self._users, self._observer = Team(rng, self._devices, ledger), Observer(self._devices, ledger)

    def play(self, rounds: int, *, has_newcomer: bool) -> None:
        """Let the users take one to three steps in each round, and check after each. Raises `Violation`."""
        self._set_up()
        themed = [action for theme in self._themes for action in ACTIONS[theme]]
        themed_share = self._rng.choice((0.4, 0.6, 0.85))
        device = self._devices[0]
        secret_themes = [theme for theme in self._themes if theme in SECRET_THEMES]
        for theme in secret_themes:
            device = self._rng.choice(self._devices[:2])
            self._attempt(ACTIONS[theme][0], device)
        for _ in range(rounds):
            for asked in self._devices:
                self._attempt(Users.answer, asked)
            steps = self._rng.choice((1, 1, 2, 3))
            while steps:
                if self._rng.random() < 0.3:
                    device = self._rng.choice(self._devices)
                actions = themed if self._rng.random() < themed_share else EVERYDAY
                if self._attempt(self._rng.choice(actions), device):
                    steps -= 1
                    time.sleep(
                        self._rng.choice((0, 0, 0.1, 0.25))
                    )  # This varies what the next step interrupts.
            self._check(RESTING_STATES, ROUND_WAIT_SECONDS)
        for device in self._devices:
            for repair in REPAIRS:
                while self._attempt(repair, device) and repair is Users.unmount:
                    pass
            if secret_themes:
                self._attempt(Team.add_folder_again, device)
        self._check(RESTING_STATES, ROUND_WAIT_SECONDS)
        for device in self._devices:
            self._attempt(Users.answer, device)
            if not secret_themes:  # To lift an exclusion is to agree that its files are published.
                self._attempt(Users.select_everything, device)
        self._check(RESTING_STATES if secret_themes else CLAIMING_STATES, CONVERGE_SECONDS)
        if not self._has_history:
            self._attempt(Users.overwrite_unseen, self._devices[0])
        if has_newcomer:
            self._admit_newcomer()

    def summary(self) -> str:
        """Count the states in which the checks have passed, and name the folders that end in another state."""
        counts = ", ".join(f"{count} {state}" for state, count in self._observer.states.most_common())
        endings = [
            f"; {device.name} ends {device.status['sync_state']} ({device.status['reason_code']})"
            for device in self._devices
            if device.status and device.status["sync_state"] not in CLAIMING_STATES
        ]
        kinds = Counter(secret.kind for secret in self._ledger.secrets)
        secrets = ", ".join(f"{count} {kind}" for kind, count in sorted(kinds.items())) or "no secrets"
        return counts + "".join(endings) + (f"; {secrets}; {self._history}" if self._history else "")

    def print_statuses(self) -> None:
        for device in self._devices:
            print(
                f"{device.name}: {json.dumps({key: value for key, value in device.status.items() if value})}"
            )

    def _set_up(self) -> None:
        team = ", ".join(f"{device.name} ({device.mode or 'no synced folder'})" for device in self._devices)
        self._log(f"themes: {', '.join(self._themes)}; devices: {team}")
        self._product.start_tracker()
        for device in self._devices:
            if "drives" in self._themes and device.mode == "two-way":
                device.folder_drive = device.new_drive()
                disks.bind(device.folder_drive, device.folder)
            self._users.enrol(device.installation)
        self._users.create_project(self._devices[0])
        for device in self._devices:
            if device.mode:
                self._users.add_folder(device)
        self._check(CLAIMING_STATES, CONVERGE_SECONDS)

    def _admit_newcomer(self) -> None:
        """Let a new member ask for the whole history, and then search all disks. Raises `Violation`."""
        newcomer = Workstation(self._product, "dan", self._folder, mode="", has_small_disk=False)
        self._users.enrol(newcomer.installation)
        for device in self._devices:
            for installation in (device.installation, device.other_installation):
                if installation.home.exists() and not installation.is_running:
                    installation.start()
        if self._ledger.secrets:
            ask_for_secrets(newcomer, self._ledger)
        self._history = fetch_versions(newcomer, self._ledger, self._observer.versions, self._observer.stored)
        self._log(self._history)
        self._search([*self._devices, newcomer])

    def _search(self, devices: Sequence[Workstation]) -> None:
        places = {device.name: device.places for device in devices}
        check_disks(self._ledger.secrets, places | {"the tracker": [self._product.tracker]})

    def _attempt(self, action: TeamAction, device: Workstation) -> bool:
        """Take a step, and return whether it applied."""
        try:
            description = action(self._users, device)
        except OSError:  # For example, a name is taken, or a move would cross a mount point.
            return False
        except Rejected as error:
            description = f"tries {action.__name__}, which is rejected with {error}"
        except Violation:
            self._log(f"{device.name} tries {action.__name__}")
            raise
        if description:
            self._log(f"{device.name} {description}")
        return bool(description)

    def _check(self, goals: Sequence[str], wait_seconds: float) -> None:
        self._observer.check(goals, wait_seconds)
        self._search(self._devices)
        running = [device for device in self._devices if device.status and device.installation.is_running]
        self._log(
            "  checked: " + ", ".join(f"{device.name} {device.status['sync_state']}" for device in running)
        )

    def _log(self, text: str) -> None:
        print(f"{time.monotonic() - self._started_at:5.1f} s  {text}", flush=True)


def main(arguments: Sequence[str]) -> int:
    is_in_initial_user_namespace = Path("/proc/self/uid_map").read_text().split()[-1] != "1"
    if os.getpid() != 1 or is_in_initial_user_namespace:
        raise SystemExit("A run needs its own namespaces. Start it with: make campaign NAME=folders")
    seed, rounds, has_newcomer, python, folder, *themes = arguments
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    os.umask(0o022)
    run = Run(int(seed), Path(python), Path(folder), themes)
    try:
        run.play(int(rounds), has_newcomer=has_newcomer == "1")
    except Violation as violation:
        run.print_statuses()
        print(" ".join(str(violation).splitlines()))
        return 1
    print(run.summary())
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
