"""A cluster that `tracker init` creates requires an invite to register, from its first request."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

from testkit.cli_users import Person, first_json_output
from testkit.network.ports import free_ports


def test_registration_needs_an_invite_until_an_operator_opens_it(tmp_path: Path) -> None:
    server, data = Person(tmp_path / "server"), str(tmp_path / "n1")
    http, raft = (f"127.0.0.1:{port}" for port in free_ports(2))
    server.answer("tracker", "init", "--node-id", "n1", "--http", http, "--raft", raft, "--data-dir", data)

    def register(user: str, *options: str) -> str:
        """Return the error message, or "" after a successful registration."""
        options += ("--trackers", http, "--ca", f"{data}/ca.pem", "--password-stdin")
        done = Person(tmp_path / user).run("register", user, *options, stdin="long enough")
        return done.stderr if done.returncode else ""

    with ExitStack() as stack:
        stack.callback((tracker := server.start("tracker", "run", "--data-dir", data)).kill)
        first_json_output(tracker)
        assert "trimaran invite create --account" in register("ana")
        assert not register("ana", "--invite", server.answer("invite", "create", "--account")["link"])

        # Only the first user's group invites create accounts.
        ana, cho, dan = (Person(tmp_path / user) for user in ("ana", "cho", "dan"))
        ana.answer("group", "create", "crew")
        cho.answer("join", ana.answer("invite", "create", "crew")["link"], "--name", "cho")
        cho.answer("group", "create", "own")
        assert dan.rejection("join", cho.answer("invite", "create", "own")["link"], "--name", "dan")[0] == 4

        # The operator needs no account to replace a lost device.
        lost = server.answer("device", "lost", f"cho/{cho.answer('status')['device']}", "--yes")
        assert cho.rejection("member", "list", "crew")[0] == 4
        assert Person(tmp_path / "replacement").answer("join", lost["link"])["user"] == "cho"

        server.answer("cluster", "config", "registration", "open")
        tracker.kill()
        stack.callback((tracker := server.start("tracker", "run", "--data-dir", data)).kill)
        first_json_output(tracker)
        assert not register("ben")
