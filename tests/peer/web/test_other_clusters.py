"""The web UI accepts an invite to another cluster, and lists the groups of all clusters."""

from __future__ import annotations

from pathlib import Path

import pytest

from testkit.browser import Browser
from testkit.cli_users import Person
from testkit.network.ports import free_base_port

pytestmark = pytest.mark.slow


async def test_join_another_cluster_with_an_invite(browser: Browser, tmp_path: Path) -> None:
    people = ana, dan = Person(tmp_path / "ana"), Person(tmp_path / "dan")
    try:
        for person, group in zip(people, ("choir", "crew"), strict=True):
            port = str(free_base_port(1))
            person.answer("start", "--name", person.home.name, "--listen", "0.0.0.0:0", "--base-port", port)
            (tmp_path / f"{group}.txt").write_text(group)
            person.answer("share", str(tmp_path / f"{group}.txt"), "--group", group)
        page = await browser.open(dan.answer("ui", "--print")["address"])
        await page.get_by_role("link", name="New group").click()
        await page.get_by_label("Link, or name of the group to join").fill(
            ana.answer("invite", "create", "choir")["link"]
        )
        await page.get_by_role("button", name="Join").click()
        await page.get_by_role("button", name="Download choir.txt").wait_for()
        await page.get_by_role("link", name="crew").click()
        await page.get_by_text("crew.txt").wait_for()
        await page.get_by_role("link", name="choir").wait_for()

        assert [group["name"] for group in dan.answer("group", "list")] == ["crew", "choir"]
        assert [cluster["groups"] for cluster in dan.answer("status")["other_clusters"]] == [["choir"]]
    finally:
        for person in people:
            person.run("stop")
