"""The output, settings and hints of the operator commands."""

from __future__ import annotations

import json
import re
from pathlib import Path

from testkit.cli_users import Person
from testkit.network.ports import free_ports
from trimaran.formatting import format_time


def test_outage_hint_suggests_a_new_invite(tmp_path: Path) -> None:
    nowhere = f"https://127.0.0.1:{free_ports(1)[0]}"
    done = Person(tmp_path / "ben").run("cluster", "status", "--trackers", nowhere)
    assert done.returncode == 6
    assert "trimaran join" in done.stderr


def test_an_outage_lists_each_node_once(tmp_path: Path) -> None:
    urls = [f"https://{host}:{port}" for port in free_ports(2) for host in ("localhost", "127.0.0.1")]
    status = ("cluster", "status", "--trackers", ",".join(urls), "--json")
    error = json.loads(Person(tmp_path / "ben").run(*status).stderr)["error"]
    assert error["code"] == "cluster-unavailable"
    assert sorted(line.partition(": ")[0] for line in error["details"][1:-1]) == sorted(urls[1::2])


def test_cluster_config_shows_and_changes_settings(ana: Person) -> None:
    assert ana.answer("cluster", "config", "registration", "open") == {"registration": "open"}
    ana.answer("cluster", "config", "groups_per_user", "7")
    assert ana.rejection("cluster", "config", "groups_per_user", "open")[0] == 2
    assert ana.answer("cluster", "config").items() >= {("registration", "open"), ("groups_per_user", 7)}
    ana.answer("group", "create", "crew")
    assert [group["name"] for group in ana.answer("group", "list", "--as-operator")] == ["crew"]
    assert ana.answer("member", "role", "crew", "ana", "owner", "--as-operator")["revision"]
    assert ana.answer("cluster", "user", "list", "ana")["user"]["groups"] == {"crew": "owner"}


def test_times_and_counts_are_human_readable(ana: Person, tmp_path: Path) -> None:
    (user,) = ana.answer("cluster", "user", "list")
    assert format_time(user["registered_at"]) in ana.run("cluster", "user", "list").stdout
    saved = ana.answer("cluster", "snapshot", str(tmp_path / "saved.snapshot"))
    info = ana.run("tracker", "doctor", saved["path"]).stdout
    assert f"{format_time(saved['created_at'])} by node" in info
    assert re.search(r"1 user, (0 groups|1 group), 0 files", info)  # Another test may have created a group.
