"""Fuzzes a real tracker with Schemathesis, and checks the responses against the OpenAPI document.

`schemathesis.toml` has the limits and the seed. The hooks module lists the known false positives.
"""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from urllib.parse import quote

import pytest

from cluster.api.logins import Login
from cluster.api.routes import ROUTES
from state_machine import commands as c
from state_machine.commands import PublishVersion
from state_machine.schema.names import NAME_SCHEMA, name_error
from state_machine.schema.operations import Access
from testkit.logins import log_in, make_login, peer_of
from testkit.trackers.in_memory import PASSWORD, file_body, running
from testkit.trackers.processes import Trackers

HERE = Path(__file__).parent
# Rate limits would reject requests before the handlers run, and password hashing would dominate the time.
SETTINGS = {
    "USER_CHANGES_PER_SECOND": 10_000,
    "REGISTRATIONS_PER_ADDRESS": 10_000,
    "ATTEMPTS_PER_ADDRESS": 10_000,
    "ATTEMPTS_PER_ACCOUNT": 10_000,
    "HASH_MEMORY_KIB": 8,
}
# The responses of these routes never end, so only unauthenticated requests to them are tested.
STREAMS = {"watch", "relay_peer"}


def routes(*accesses: Access) -> set[str]:
    return {route.name for route in ROUTES if route.access in accesses}


@pytest.fixture
async def trackers(tmp_path: Path) -> AsyncIterator[Trackers]:
    trackers = Trackers(tmp_path / "trackers", 1)
    try:
        trackers.nodes["n1"].start(
            os.environ | {f"TRIMARAN_SERVICE_{name}": str(value) for name, value in SETTINGS.items()}
        )
        await trackers.until_ready("n1")
        yield trackers
    finally:
        await trackers.close()


async def populate(trackers: Trackers) -> dict[str, str]:
    """Create the resources that the hooks refer to, and return the environment variables for Schemathesis."""
    client = trackers.client()
    for user in ("ana", "ben"):
        await client.register(user, PASSWORD)
    login = make_login()
    ana, ben = await log_in(client, "ana", PASSWORD, login), await log_in(client, "ben", PASSWORD)
    await ana.create_group("crew")
    for name in ("film", "spare"):
        await ana.publish_file(PublishVersion("crew", name, **file_body()))
    await ben.send(c.RequestJoin("crew"))
    return {
        "LOGIN_FILE": str(login.file),
        "PEER_ID": peer_of(login),
        "MANIFEST_ID": file_body()["manifest_id"],
    }


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "caller",
    [
        "user, briefly",
        *(pytest.param(caller, marks=pytest.mark.long) for caller in ("user", "anonymous", "operator")),
    ],
)
async def test_the_tracker_conforms_to_its_openapi_document(
    trackers: Trackers, tmp_path: Path, caller: str
) -> None:
    variables = await populate(trackers)
    node = trackers.nodes["n1"]
    folder = node.config.folder

    async def run(names: set[str], *options: str) -> None:
        command = [
            sys.executable,
            "-m",
            "schemathesis.cli",
            f"--config-file={HERE / 'schemathesis.toml'}",
            "run",
        ]
        command += [f"{node.url}/openapi.json", f"--tls-verify={folder.ca}", *options]
        command += [f"--include-operation-id={name}" for name in sorted(names)]
        environment = (
            os.environ
            | variables
            | {"PYTHONHASHSEED": "0", "SCHEMATHESIS_HOOKS": str(HERE / "schemathesis_hooks.py")}
        )
        done = await asyncio.to_thread(
            subprocess.run, command, cwd=tmp_path, env=environment, capture_output=True, text=True
        )
        print(done.stdout, done.stderr)
        assert done.returncode == 0
        assert f"Tested: {len(names)}" in done.stdout

    certificate = f"--request-cert={variables['LOGIN_FILE']}"
    if caller == "anonymous":
        await run(routes(Access.OPEN, Access.INVITE))
        await run(
            routes(Access.LOGIN, Access.OPERATOR), "--phases=fuzzing", "--mode=positive", "--max-examples=1"
        )
    elif caller == "user, briefly":
        await run(
            routes(Access.LOGIN) - STREAMS - {"log_out"}, certificate, "--phases=fuzzing", "--max-examples=4"
        )
    elif caller == "user":
        await run(routes(Access.LOGIN) - STREAMS - {"log_out"}, certificate)
        ana = trackers.client().with_login(Login.load(Path(variables["LOGIN_FILE"])))
        await ana.show_file("crew", "film")  # The user still has access.
        await run({"log_out"}, certificate)
    else:
        await run(
            routes(Access.OPERATOR),
            f"--request-cert={folder.operator}",
            f"--request-cert-key={folder.operator_key}",
        )
        await trackers.client(operator=True).operators_log()  # The operator still has access.
    assert "Traceback" not in node.log.read_text()


def test_the_documented_name_pattern_matches_the_validation_rules() -> None:
    pattern = re.compile(str(NAME_SCHEMA["pattern"]))
    for character in map(chr, range(0x10000)):
        for name in (f"{character}0", f"0{character}0", f"0{character}"):
            fault = name_error(name, "name")
            assert (pattern.fullmatch(name) is not None) == (fault is None or "normal form" in fault), name


async def test_every_printable_character_of_a_name_passes_through_a_path(tmp_path: Path) -> None:
    async with running(tmp_path) as trackers:
        ana = await trackers.user("ana")
        await trackers.group("crew", ana)
        for name in (f"a{chr(code)}z" for code in range(32, 127) if chr(code) != "/"):
            reply = await trackers.call(
                "PUT", f"/v1/groups/crew/files/{quote(name)}", body=file_body(), login=ana
            )
            assert reply.status == 200, (name, reply.code)
            assert reply.json["file"]["name"] == name
