"""Browser tests of previews, the version history, the trash and sync conflicts."""

from __future__ import annotations

import base64
from collections.abc import AsyncGenerator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from peer.paths import conflict_copy_path
from peer.storage.trash import TRASH
from state_machine import limits
from state_machine.state.rows import file_key
from testkit import video
from testkit.browser import WANTS_SCREENSHOTS, Browser, assert_accessible, take_screenshot
from testkit.files import arrives, write
from testkit.peers.devices import Devices
from testkit.waiting import eventually, until
from trimaran.errors import UnfinishedError

DRAW = """([colour, type]) => {
    const canvas = Object.assign(document.createElement("canvas"), { width: 320, height: 180 }), pen = canvas.getContext("2d");
    pen.fillStyle = colour;
    pen.fillRect(0, 0, 320, 180);
    return canvas.toDataURL(type, 0.8).split(",")[1];
}"""
DRAW_DAWN = """(boats) => {
    const canvas = Object.assign(document.createElement("canvas"), { width: 2400, height: 1080 }), pen = canvas.getContext("2d");
    const fill = (style, path) => { pen.fillStyle = style; pen.fill(new Path2D(path)); };
    const shaded = (shade, ...colours) => {
        colours.forEach((colour, index) => shade.addColorStop(index / (colours.length - 1), colour));
        return shade;
    };
    fill(shaded(pen.createLinearGradient(0, 0, 0, 680), "#27406b", "#7d6f9c", "#e99a86", "#ffd9a0"), "M0 0h2400v680H0z");
    const sun = pen.createRadialGradient(1500, 600, 50, 1500, 600, 420);
    fill(shaded(sun, "#fffbe8", "#ffe2a870", "#ffd9a040", "#ffd9a020", "#ffd9a010", "#ffd9a000"), "M0 0h2400v680H0z");
    fill("#86708f", "M0 680V470q190-130 400-30t380 60 480 180zM2400 680V540q-170-60-330 40t-330 100z");
    fill("#4d4a70", "M0 680V570q200-70 400 20t480 90z");
    fill(shaded(pen.createLinearGradient(0, 680, 0, 1080), "#d9a08e", "#5d6890", "#1d3557"), "M0 680h2400v400H0z");
    for (let count = 0; count < 2500; count += 1) {
        const depth = Math.random(), isLit = count % 6 === 0;
        const x = isLit ? 1480 + (Math.random() - Math.random()) * (70 + 300 * depth) : Math.random() * 2400;
        fill(isLit ? "#ffe9b880" : "#14284a20", `M${x} ${682 + 400 * depth ** 1.5}h${20 + 70 * depth}v${1 + 3 * depth}H${x}z`);
    }
    for (const [x, y, size] of [[950, 900, 1.5], [1900, 780, 0.8], [1270, 715, 0.4]].slice(0, boats)) {
        for (const [down, colour] of [[1, "#1b2140"], [-0.45, "#1b214040"]]) {
            pen.setTransform(size, 0, 0, size * down, x, y);
            fill(colour, "M-130-28h270l-40 28h-210zM-3-28v-370h5v370zM-10-46v-340q-85 150-110 340zM10-46v-300q90 130 118 300z");
        }
    }
    return canvas.toDataURL("image/jpeg", 0.97).split(",")[1];
}"""
SEEK = """async (video, seconds) => {
    const until = (event) => new Promise((resolve, reject) => { video.addEventListener(event, resolve); video.onerror = reject; });
    if (!video.readyState) await until("loadedmetadata");
    video.currentTime = seconds;
    await until("seeked");
    const pen = document.createElement("canvas").getContext("2d");
    for (;;) {
        pen.drawImage(video, 0, 0);
        if (pen.getImageData(9, 9, 1, 1).data[2] > 200) return video.currentTime;
        await new Promise(requestAnimationFrame);
    }
}"""
ATTACK = "localStorage.setItem('ran', 'yes')"
HOSTILE = {
    "page.html": f'<!doctype html><script>{ATTACK}</script><img src=x onerror="{ATTACK}">',
    "drawing.svg": f'<svg xmlns="http://www.w3.org/2000/svg" width="9" height="9" onload="{ATTACK}"><script>{ATTACK}</script></svg>',
    "page.png": f"<!doctype html><script>{ATTACK}</script>",
    "script.js": ATTACK,
    "script.mp4": ATTACK,
}
LOAD_AS_CODE = """async (address) => {
    const link = Object.assign(document.createElement("link"), { rel: "stylesheet", href: address });
    const style = new Promise((resolve, reject) => { link.onload = resolve; link.onerror = reject; document.head.append(link); });
    return (await Promise.allSettled([import(address), style])).map((result) => result.status);
}"""


async def draw_image(page: Any, colour: str, kind: str) -> bytes:
    return base64.b64decode(await page.evaluate(DRAW, [colour, f"image/{kind}"]))


START_SEEK = """(video, seconds) => new Promise((resolve) => {
    video.addEventListener("seeking", () => resolve(), { once: true });
    video.currentTime = seconds;
})"""


async def open_details(page: Any, name: str) -> Any:
    """Close any open dialog, and open the details of a file."""
    await close(page)
    await page.get_by_role("button", name=name, exact=True).click()
    return page.get_by_role("dialog", name=name)


async def close(page: Any) -> None:
    while count := await page.get_by_role("dialog").count():
        await page.get_by_role("button", name="Close", exact=True).nth(count - 1).click()


@pytest.mark.slow
async def test_previews_need_no_download_and_cannot_run_scripts(
    devices: Devices, browser: Browser, tmp_path: Path, home_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    page = await browser.open(await ben.ui())
    red, blue = [video.key_frame(await draw_image(page, colour, "webp")) for colour in ("red", "blue")]
    video_bytes = video.webm([red] * 250 + [blue] * 350, 100_000)
    contents = {name: text.encode() for name, text in HOSTILE.items()} | {
        "harbour.png": await draw_image(page, "teal", "png"),
        "log.txt": "".join(f"Zeile {number}: größer\n" for number in range(20_000)).encode(),
        "model.bin": bytes(range(256)),
        "regatta.webm": video_bytes,
    }
    for name, content in contents.items():
        (tmp_path / name).write_bytes(content)
        await ana.share(tmp_path / name, "boats")

    shown = await open_details(page, "regatta.webm")
    assert await shown.locator("video").evaluate(SEEK, 300) == 300, "seeking reaches a blue frame"
    [sent_bytes] = [row.uploaded_bytes for row in await ana.transfers.list() if row.name == "regatta.webm"]
    assert 0 < sent_bytes < len(video_bytes) / 5
    has_sought = False

    async def failing_read(*_: object) -> AsyncGenerator[bytes]:
        # An earlier failure would remove the player before it has the position that it must remember.
        await until(lambda: has_sought)
        yield b""
        raise UnfinishedError("Nobody has these bytes.", code="no-peers")

    with monkeypatch.context() as patch:
        patch.setattr("peer.rpc.shares.range_reads.read_range", failing_read)
        await shown.locator("video").evaluate(START_SEEK, 500)
        has_sought = True
        await shown.get_by_text("Nobody has these bytes.").wait_for()
    await shown.get_by_role("button", name="Try again").click()
    await page.wait_for_function("() => document.querySelector('video')?.readyState > 1")
    assert await shown.locator("video").evaluate("(video) => video.currentTime") == 500
    await assert_accessible(page)
    shown = await open_details(page, "harbour.png")
    assert await shown.get_by_alt_text("Preview of harbour.png").evaluate(
        "(picture) => picture.decode().then(() => picture.naturalWidth)"
    )
    await shown.get_by_text("ana's device has it").wait_for()
    shown = await open_details(page, "log.txt")
    await shown.get_by_text("Zeile 7: größer").wait_for()
    await shown.get_by_text("Showing the first 256.0 KiB").wait_for()
    await (await open_details(page, "model.bin")).get_by_text("no preview for this kind").wait_for()

    for name, selector in {
        "page.html": "pre:has-text('<script>')",
        "drawing.svg": ".preview img",
        "page.png": "text=cannot display this image",
        "script.js": "pre",
        "script.mp4": "text=cannot play this file",
    }.items():
        await close(page)
        async with page.expect_response("**/ui.preview") as granted:
            shown = await open_details(page, name)
        address = (await (await granted.value).json())["result"]["address"]
        await shown.locator(selector).wait_for()
        assert await page.evaluate(LOAD_AS_CODE, address) == ["rejected", "rejected"]
        tab, url = await page.context.new_page(), await page.evaluate("location.origin") + address
        if name.endswith((".png", ".mp4")):
            await tab.goto(url)
            assert await tab.evaluate("window.origin") == "null"
        else:
            async with tab.expect_download():
                with pytest.raises(Exception, match=r"Download is starting|ERR_ABORTED"):
                    await tab.goto(url)
        await tab.close()
    assert await page.evaluate("localStorage.getItem('ran')") is None
    assert await ben.transfers.list() == []
    assert not (home_folder / "Trimaran").exists()
    browser.faults = [fault for fault in browser.faults if not fault.startswith("Refused to apply style")]


@pytest.mark.slow
async def test_restore_versions_and_resolve_conflicts(
    devices: Devices, browser: Browser, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("DISPLAY", "WAYLAND_DISPLAY"):
        monkeypatch.delenv(name, raising=False)
    ana, ben, own, synced = (
        await devices.add("ana"),
        await devices.add("ben"),
        tmp_path / "own",
        tmp_path / "synced",
    )
    (own / "plans").mkdir(parents=True)
    synced.mkdir()

    async def publish(name: str, texts: dict[str, str], message: str = "") -> None:
        for path, text in texts.items():
            (own / path).write_text(text)
        await ana.share(own / name, "boats", replace=True, message=message)

    def has(path: str, text: str) -> bool:
        try:
            return (synced / path).read_text() == text
        except FileNotFoundError:
            return False

    async def is_replicated() -> bool:
        return bool((copies := (await ana.files.info("boats/notes.txt")).copies) and copies.replicas)

    await publish("notes.txt", {"notes.txt": "the good text"})
    await publish("plans", {"plans/a.txt": "a1", "plans/b.txt": "b1"})
    await publish("route.txt", {"route.txt": "the group's route"})
    (synced / "route.txt").write_text("my route")
    await ben.sync.add("boats", synced, mode="receive-only")
    await until(
        lambda: has("notes.txt", "the good text") and has("plans/a.txt", "a1") and has("plans/b.txt", "b1"),
        60,
    )

    page = await browser.open(await ana.ui())
    shown = await open_details(page, "notes.txt")
    await shown.get_by_text("the good text").wait_for()
    await publish("notes.txt", {"notes.txt": "a bad text"}, "Shorter")
    await shown.get_by_text("a bad text").wait_for()
    await until(lambda: has("notes.txt", "a bad text"), 60)
    await shown.get_by_text("ben's device has it").wait_for()
    await shown.get_by_role("button", name="Preview: version 1").click()
    await shown.get_by_text("the good text").wait_for()
    await shown.get_by_role("button", name="Restore: version 1").click()
    await page.get_by_role("button", name="Restore", exact=True).click()
    await shown.get_by_text("ana restored notes.txt").wait_for()
    await until(lambda: has("notes.txt", "the good text"), 60)
    if WANTS_SCREENSHOTS:
        for boats, message in ((1, "First light"), (3, "With the whole fleet")):
            picture = base64.b64decode(await page.evaluate(DRAW_DAWN, boats))
            (own / "harbour at dawn.jpg").write_bytes(picture)
            await publish("harbour at dawn.jpg", {}, message)
            await until((synced / "harbour at dawn.jpg").exists)
        shown = await open_details(page, "harbour at dawn.jpg")
        for text in ("With the whole fleet", "ana's device has it", "ben's device has it", "On this device"):
            await shown.get_by_text(text).wait_for()
        await shown.get_by_role("img").wait_for()
        await shown.get_by_role("button", name="Restore: version 1").wait_for()
        await page.locator(".toast").wait_for(state="hidden")
        await take_screenshot(page, "page-file")

    await close(page)
    await ben.replicas.add("boats", tmp_path / "kept")
    await ana.replicas.approve("boats", ben.peer_id)
    await until(is_replicated, 60)
    await ana.rm("boats/notes.txt")
    await page.get_by_role("link", name="Trash").click()
    await page.get_by_role("button", name="Restore notes.txt").click()
    await page.get_by_text("Restored notes.txt").wait_for()
    await page.context.close()

    for name in "ab":
        (synced / f"plans/{name}.txt").write_text(f"my {name}")
    await publish("plans", {"plans/a.txt": "a2", "plans/b.txt": "b2"})
    (own / "tools/.vscode").mkdir(parents=True)
    await publish("tools", {"tools/.vscode/tasks.json": "{}"})
    page = await browser.open(await ben.ui())
    await page.get_by_role("link", name="plans", exact=True).click()
    await page.get_by_role("button", name="Versions", exact=True).click()
    shown = page.get_by_role("dialog", name="plans")
    await shown.get_by_role("button", name="Changes: version 2").click()
    await shown.get_by_role("list", name="Changes in version 2").get_by_text("b.txt").wait_for()
    # The permission is part of the file's document, so it is known before the versions are listed.
    assert await shown.get_by_role("button", name="Restore").count() == 0, "it is not Ben's file"
    await assert_accessible(page)
    await shown.get_by_role("button", name="Show in folder").click()
    assert await page.get_by_role("textbox", name="Path").input_value() == str(synced / "plans")
    shown = await open_details(page, "a.txt")
    await shown.get_by_text("a2", exact=True).wait_for()
    await close(page)

    async def answer(item: str, label: str) -> None:
        await page.get_by_role("link", name="Synced folders").click()
        group = page.get_by_role("group", name=item)
        assert "trimaran" not in await group.inner_text()
        await group.get_by_role("button", name=label).click()
        await group.wait_for(state="detached")

    await answer("plans/a.txt", "Keep ben's")
    await answer("plans/b.txt", "Keep ana's")
    await answer("route.txt", "Use the group's")
    await page.get_by_text("Yours: 'route.txt'").wait_for()
    await page.get_by_role("button", name="Accept this version").click()
    await until(lambda: has("route.txt", "the group's route"), 60)
    await answer("tools", "Use the group's")
    await page.get_by_role("alert").filter(has_text=".vscode").get_by_text("Accept this version").click()
    await until(lambda: has("tools/.vscode/tasks.json", "{}"), 60)
    assert {file.name: file.read_text() for file in (synced / "plans").iterdir()} == {
        "a.txt": "my a",
        "b.txt": "b2",
    }
    assert {"a2", "my b", "my route"} <= {file.read_text("latin-1") for file in (synced / TRASH).iterdir()}

    await page.get_by_role("link", name="Trash").click()
    await page.get_by_role("button", name="Restore plans/b.conflict-").wait_for()
    await assert_accessible(page)
    await page.get_by_role("button", name="Restore plans/a.txt").click()
    await page.get_by_role("button", name="Restore into a new folder").click()
    assert Path(await page.get_by_role("textbox", name="Path").input_value()).read_text() == "a2"
    assert has("plans/a.txt", "my a")
    await close(page)
    (synced / "route.txt").unlink()
    await page.get_by_role("button", name="Restore route.txt").click()
    await until(lambda: has("route.txt", "my route"), 60)


@pytest.mark.slow
async def test_a_file_is_undeleted_and_another_gets_yesterdays_version(
    devices: Devices, browser: Browser, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    anas, bens = (
        write(
            tmp_path / "anas/work",
            {"brief.md": "the agreed text", "budget.csv": "1", "notes.txt": "some long notes"},
        ),
        tmp_path / "bens/work",
    )
    await ana.sync.add("boats/work", anas)
    await eventually(lambda: ben.ls("boats"), bool)
    await ben.sync.add("boats/work", bens)
    await until(lambda: all((bens / name).exists() for name in ("brief.md", "budget.csv", "notes.txt")))
    (write(tmp_path, saved="pasted by mistake") / "saved").replace(bens / "brief.md")
    await arrives(anas / "brief.md", "pasted by mistake")
    # The first version becomes yesterday's. Ana then saves so often that the trackers begin to prune.
    for node in devices.trackers.nodes:
        table, key = node.machine.state.versions, file_key("boats", "work")
        first = table.get(key, "1")
        assert first is not None
        table.put(key, "1", replace(first, shared_ms=first.shared_ms - limits.DAY_MS))
    for save in range(limits.AUTOMATIC_VERSIONS_RETAINED + 3):
        (write(tmp_path, saved=f"attempt {save}") / "saved").replace(anas / "brief.md")
        await arrives(bens / "brief.md", f"attempt {save}")
    listed = await ana.log("boats/work")
    assert len(listed) < listed[-1].version
    (anas / "budget.csv").unlink()
    await until(lambda: not (bens / "budget.csv").exists())

    page = await browser.open(await ana.ui())
    await page.get_by_role("link", name="Trash").click()
    deleted = page.get_by_role("listitem").filter(has_text="work/budget.csv")
    await deleted.get_by_text("Deleted by ana").wait_for()
    await assert_accessible(page)
    await deleted.get_by_role("button", name="Restore").click()
    await deleted.wait_for(state="detached")
    await arrives(anas / "budget.csv", "1")

    await page.get_by_role("link", name="Files", exact=True).click()
    await page.get_by_role("link", name="work", exact=True).click()
    versions = (await open_details(page, "brief.md")).get_by_role("region", name="Versions")
    await versions.get_by_role("button", name="Show").click()
    await versions.get_by_text("ben edited brief.md").wait_for()
    await assert_accessible(page)
    day = datetime.fromisoformat(listed[0].shared_at).astimezone()
    assert datetime.now(UTC) - day > timedelta(days=1)
    yesterdays = versions.get_by_role("listitem").filter(has_text=f"{day.day} {day:%b %Y}")
    await yesterdays.get_by_role("button", name="Restore").click()
    await page.get_by_role("button", name="Restore", exact=True).click()
    await arrives(bens / "brief.md", "the agreed text")
    assert "brief" not in (await ana.log("boats/work"))[-1].message, "the trackers must learn no path"


@pytest.mark.slow
async def test_the_conflict_copies_of_one_file_are_one_question(
    devices: Devices, browser: Browser, tmp_path: Path
) -> None:
    ana = await devices.add("ana")
    names = ("current.txt", "selected.txt", "all.txt")
    copies = {
        conflict_copy_path(name, "ben-2027-01-03/120000", number): f"copy {number}"
        for name in names
        for number in (1, 2, 3)
    }
    plans = write(tmp_path / "plans", dict.fromkeys(names, "current") | copies)
    await ana.sync.add("boats/plans", plans)
    await ana.until_sync(lambda folder: len(folder.conflicts) == len(copies))
    page = await browser.open(await ana.ui())
    await page.get_by_role("link", name="Synced folders").click()

    for name, label in zip(
        names, ("Keep the current file", "Keep the selected copy", "Keep all"), strict=True
    ):
        question = page.get_by_role("group", name=name)
        await question.get_by_text("has 3 conflict copies").wait_for()
        await question.get_by_label("Conflict copy").select_option(
            label=conflict_copy_path(name, "ben-2027-01-03/120000", 2)
        )
        await assert_accessible(page)
        await question.get_by_role("button", name=label).click()
        await question.wait_for(state="detached")

    await ana.until_sync(lambda folder: folder.sync_state == "up-to-date" and not folder.conflicts)
    kept = {file.name: file.read_text() for file in plans.glob("*.txt")}
    assert (kept.pop("current.txt"), kept.pop("selected.txt")) == ("current", "copy 2")
    assert sorted(kept.values()) == ["copy 1", "copy 2", "copy 3", "current"]
