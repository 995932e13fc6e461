"""Tests of public links over HTTP, from the point of view of a browser or download tool outside the group."""

from __future__ import annotations

import asyncio
import os
import shutil
import socket
import ssl
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import unquote

import aiohttp
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from yarl import URL

from cluster.api.types import FileView
from peer.manifest import Manifest
from peer.public_links.links import PublicLinks
from peer.public_links.records import PublicLink
from peer.settings import PublicLinkAddress
from testkit.files import arrives, corrupt, write
from testkit.network.ports import free_ports
from testkit.peers.devices import Device, Devices, fails
from testkit.peers.raw_member import raw_member
from testkit.waiting import HANG_SECONDS, eventually, until
from trimaran.errors import Exit, TrimaranError
from trimaran.formatting import format_size, format_time
from trimaran.reports import PublicLinkInfo
from trimaran.system.durable_files import write_durably
from trimaran.tasks import cancel_and_wait

NAME = "schön & <b>gut<b> 100%.bin"
LOOPBACK = PublicLinkAddress(listen="127.0.0.1:0")
BROWSER = {"Accept": "text/html,application/xhtml+xml,*/*;q=0.8"}


@pytest.fixture
async def http() -> AsyncIterator[aiohttp.ClientSession]:
    async with aiohttp.ClientSession() as session:
        yield session


@pytest.fixture
async def ana(devices: Devices) -> Device:
    """The owner of a group that allows public links."""
    ana = await devices.add("ana", public_links=LOOPBACK)
    await ana.configure_group(public_links=True)
    return ana


def self_signed() -> tuple[bytes, bytes]:
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string("CN=links.example")
    now = datetime.now(UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now, now + timedelta(days=1))
    return (
        builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM),
        key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()),
    )


async def share_and_link(
    device: Device, folder: Path, size_bytes: int = 700_001, name: str = NAME
) -> tuple[bytes, PublicLinkInfo]:
    """Share a new random file, and return its content and a public link to it."""
    content = os.urandom(size_bytes)
    (folder / name).write_bytes(content)
    await device.share(folder / name, "boats")
    return content, await device.links.create(f"boats/{name}", valid_seconds=3600)


async def status(http: aiohttp.ClientSession, url: str) -> int:
    async with http.get(url) as response:
        return response.status


async def test_full_and_range_downloads(ana: Device, http: aiohttp.ClientSession, tmp_path: Path) -> None:
    content, link = await share_and_link(ana, tmp_path)
    async with http.get(link.url) as response:
        assert await response.read() == content
        assert response.headers["Accept-Ranges"] == "bytes"
        etag = response.headers["ETag"]
    for byte_range, first, end in [
        ("bytes=0-0", 0, 1),
        ("bytes=600000-", 600_000, 700_001),
        ("bytes=300000-99999999", 300_000, 700_001),
        ("bytes=-5", 699_996, 700_001),
    ]:
        async with http.get(link.url, headers={"Range": byte_range, "If-Range": etag}) as response:
            assert response.status == 206
            assert await response.read() == content[first:end]
            assert response.headers["Content-Range"] == f"bytes {first}-{end - 1}/700001"
    async with http.get(link.url, headers={"Range": "bytes=700001-"}) as response:
        assert (response.status, response.headers["Content-Range"]) == (416, "bytes */700001")
    for whole in ({"Range": "bytes=0-1,4-5"}, {"Range": "bytes=0-1", "If-Range": '"other"'}):
        async with http.get(link.url, headers=whole) as response:
            assert (response.status, await response.read()) == (200, content)
    async with http.head(link.url) as response:
        assert (response.status, response.headers["Content-Length"]) == (200, "700001")
    [listed] = await ana.links.list()
    assert listed.fetched_bytes > 2_000_000


async def test_a_browser_gets_an_escaped_landing_page(
    ana: Device, http: aiohttp.ClientSession, tmp_path: Path
) -> None:
    content, link = await share_and_link(ana, tmp_path)
    async with http.get(link.url, headers=BROWSER) as response:
        page = await response.text()
        assert response.headers["Content-Security-Policy"].startswith("default-src 'none'")
    assert "<b>gut" not in page
    assert "schön &amp; &lt;b&gt;gut&lt;b&gt; 100%.bin" in page
    assert f"{format_size(len(content))}, from <bdi>ana</bdi>" in page
    assert f"works until {format_time(link.expires_at)}" in page
    button = page.partition('class="get" href="')[2].partition('"')[0]
    async with http.get(str(link.url).partition("/s/")[0] + button, headers=BROWSER) as response:
        assert await response.read() == content
        assert unquote(response.headers["Content-Disposition"].partition("filename*=UTF-8''")[2]) == NAME


async def test_a_folder_link_serves_indexes_and_files(
    ana: Device, http: aiohttp.ClientSession, tmp_path: Path
) -> None:
    folder = tmp_path / "boat"
    (folder / "in ü").mkdir(parents=True)
    (folder / "in ü" / "50% off").write_bytes(b"sail")
    (folder / "empty").touch()
    await ana.share(folder, "boats")
    link = await ana.links.create("boats/boat", valid_seconds=3600)
    async with http.get(link.url) as response:
        assert "in%20%C3%BC/" in await response.text()
    async with http.get(f"{link.url}in%20%C3%BC/") as response:
        assert "in%20%C3%BC/50%25%20off" in await response.text()
    from yarl import URL

    async with http.get(URL(f"{link.url}in%20%C3%BC/50%25%20off", encoded=True)) as response:
        assert await response.read() == b"sail"
    async with http.get(f"{link.url}empty") as response:
        assert (response.status, await response.read()) == (200, b"")
    for missing in ("none", "in%20%C3%BC/none", "../../x", "%ff"):
        assert await status(http, URL(link.url + missing, encoded=True)) == 404


class SlowListings:
    """Blocks every listing of a folder until `may_end` is set, as a large manifest does for seconds."""

    def __init__(self) -> None:
        self.requests = 0  # The requests that have reached the server, for any link.
        self.started = 0
        self.may_end = threading.Event()

    def __call__(self, manifest: Manifest, folder: list[str]) -> list[tuple[str, int, bool]]:
        self.started += 1
        self.may_end.wait()
        return [("sail", 4, False)]


@pytest.fixture
def listings(ana: Device, monkeypatch: pytest.MonkeyPatch) -> Iterator[SlowListings]:
    slow, find = SlowListings(), PublicLinks.find

    def count_and_find(links: PublicLinks, secret: str) -> PublicLink | None:
        slow.requests += 1
        return find(links, secret)

    monkeypatch.setattr(PublicLinks, "find", count_and_find)
    monkeypatch.setattr("peer.public_links.server._list_folder", slow)
    yield slow
    slow.may_end.set()


async def link_to_folder(device: Device, folder: Path) -> PublicLinkInfo:
    folder.mkdir()
    (folder / "sail").write_bytes(b"sail")
    await device.share(folder, "boats")
    return await device.links.create(f"boats/{folder.name}", valid_seconds=3600)


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["http", "https"])
async def test_128_downloads_run_at_once_and_the_next_is_refused(
    devices: Devices, tmp_path: Path, scheme: str
) -> None:
    (port,), address, tls = free_ports(1), LOOPBACK, None
    if scheme == "https":
        (certificate := tmp_path / "cert.pem").write_bytes(b"".join(self_signed()))
        address = PublicLinkAddress(
            listen=f"127.0.0.1:{port}", url=f"https://127.0.0.1:{port}", certificate=str(certificate)
        )
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
    ana = await devices.add("ana", public_links=address)
    await ana.configure_group(public_links=True)
    content, link = await share_and_link(ana, tmp_path, 1 << 20)
    url = URL(link.url, encoded=True)

    async def begin() -> tuple[bytes, asyncio.StreamReader, asyncio.StreamWriter]:
        opened = socket.socket()
        opened.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)  # A download stalls until it is read.
        opened.connect((url.host, url.port))
        reader, writer = await asyncio.open_connection(sock=opened, ssl=tls, server_hostname=tls and "")
        writer.write(f"GET {url.raw_path} HTTP/1.1\r\nHost: peer\r\n\r\n".encode())
        return await reader.readuntil(b"\r\n\r\n"), reader, writer

    async with asyncio.timeout(HANG_SECONDS):
        downloads = await asyncio.gather(*(begin() for _ in range(128)))
        try:
            downloads.append(await begin())
            assert downloads[-1][0].startswith(b"HTTP/1.1 503") and b"Retry-After" in downloads[-1][0]
            for head, reader, _ in downloads[:-1]:
                assert head.startswith(b"HTTP/1.1 200") and await reader.readexactly(len(content)) == content
            # Idle connections take no slot.
            downloads.append(await begin())
            assert downloads[-1][0].startswith(b"HTTP/1.1 200")
        finally:
            for *_, writer in downloads:
                writer.close()


async def test_a_folder_index_keeps_its_slot_until_it_is_sent(
    ana: Device, http: aiohttp.ClientSession, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.public_links.server.DOWNLOADS_MAX", 1)
    folder = tmp_path / "boat"
    folder.mkdir()
    for number in range(1000):
        (folder / f"{number:0200}").touch()
    await ana.share(folder, "boats")
    url = URL((await ana.links.create("boats/boat", valid_seconds=3600)).url, encoded=True)
    with socket.socket() as opened:
        opened.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)  # The index stalls until it is read.
        opened.connect((url.host, url.port))
        opened.sendall(f"GET {url.raw_path} HTTP/1.1\r\nHost: peer\r\n\r\n".encode())
        assert await asyncio.to_thread(opened.recv, 12) == b"HTTP/1.1 200"
        assert await status(http, url) == 503


@pytest.mark.parametrize("disconnects", [False, True], ids=["waiting", "disconnecting"])
async def test_slow_listings_of_one_link_take_one_thread(
    ana: Device, http: aiohttp.ClientSession, tmp_path: Path, listings: SlowListings, disconnects: bool
) -> None:
    link = await link_to_folder(ana, tmp_path / "boat")
    requests: list[asyncio.Task[int]] = []
    for _ in range(40):  # The default thread pool has at most 32 threads.
        requests.append(asyncio.create_task(status(http, link.url)))
        await until(lambda: listings.started and listings.requests == len(requests))
        if disconnects:
            await cancel_and_wait(requests[-1])
    assert listings.started == 1
    _, other = await share_and_link(ana, tmp_path, 1000)
    assert await status(http, other.url) == 200
    await cancel_and_wait(*requests)


async def test_a_link_that_is_revoked_during_a_listing_shows_no_names(
    ana: Device, http: aiohttp.ClientSession, tmp_path: Path, listings: SlowListings
) -> None:
    link = await link_to_folder(ana, tmp_path / "boat")
    request = asyncio.create_task(status(http, link.url))
    await until(lambda: listings.started)
    await ana.links.revoke(link.url)
    listings.may_end.set()
    assert await request != 200


async def test_revoking_a_link_aborts_its_transfers(
    ana: Device, http: aiohttp.ClientSession, tmp_path: Path
) -> None:
    _, link = await share_and_link(ana, tmp_path, 30_000_000)
    _, other = await share_and_link(ana, tmp_path, 1000, "other")
    assert await status(http, other.url) == 200
    async with http.get(link.url) as response:
        await response.content.readexactly(1000)
        await ana.links.revoke(link.url)
        with pytest.raises(aiohttp.ClientError):
            async with asyncio.timeout(30):
                await response.read()
    assert await status(http, link.url) == 404
    assert await status(http, other.url) == 200
    with pytest.raises(TrimaranError) as missing:
        await ana.links.revoke(link.link_id)
    assert missing.value.exit_code is Exit.NOT_FOUND


async def test_a_link_needs_the_owners_permission_and_expires(
    ana: Device, http: aiohttp.ClientSession, tmp_path: Path
) -> None:
    await share_and_link(ana, tmp_path, 1000)
    await ana.configure_group(public_links=False)
    with pytest.raises(TrimaranError) as rejected:
        await ana.links.create(f"boats/{NAME}", valid_seconds=60)
    assert rejected.value.code == "public-links-off"
    await ana.configure_group(public_links=True)
    long, short = [await ana.links.create(f"boats/{NAME}", valid_seconds=seconds) for seconds in (3600, 1)]
    await until_gone(http, short)
    assert long.link_id in [link.link_id for link in await ana.links.list()]


async def until_gone(http: aiohttp.ClientSession, link: PublicLinkInfo) -> None:
    async def is_gone() -> bool:
        return await status(http, link.url) == 404

    async with asyncio.timeout(HANG_SECONDS):
        while not await is_gone():
            await asyncio.sleep(0.05)


async def test_links_have_the_same_url_after_a_restart(
    devices: Devices, ana: Device, http: aiohttp.ClientSession, tmp_path: Path
) -> None:
    content, link = await share_and_link(ana, tmp_path)
    await ana.stop()
    await ana.start(public_links=PublicLinkAddress())  # The home remembers the port.
    [listed] = await ana.links.list()
    assert listed.url == link.url
    async with asyncio.timeout(HANG_SECONDS):
        while True:
            try:
                async with http.get(link.url) as response:
                    if response.status == 200:
                        assert await response.read() == content
                        break
            except aiohttp.ClientError:
                pass
            await asyncio.sleep(0.05)


@pytest.mark.usefixtures("large_shares")
async def test_corrupt_data_is_never_served(ana: Device, http: aiohttp.ClientSession, tmp_path: Path) -> None:
    _, link = await share_and_link(ana, tmp_path)
    corrupt(tmp_path / NAME)
    assert await status(http, link.url) == 200
    corrupt(max(copies_of_linked_files(ana), key=lambda file: file.stat().st_size))
    with pytest.raises(TrimaranError) as rejected:
        await ana.links.create(f"boats/{NAME}", valid_seconds=60, torrent=tmp_path / "torrent")
    assert rejected.value.code in ("source-changed", "not-shared-here")
    assert await status(http, link.url) == 503


def copies_of_linked_files(device: Device) -> list[Path]:
    return [path for path in device.home.glob("linked/*/*") if path.is_file()]


async def test_conditional_requests_and_the_server_header(
    ana: Device, http: aiohttp.ClientSession, tmp_path: Path
) -> None:
    _, link = await share_and_link(ana, tmp_path, 1000)
    async with http.head(link.url) as response:
        etag = response.headers["ETag"]
    for headers, expected in [
        ({"If-None-Match": f'"other", W/{etag}'}, 304),
        ({"If-None-Match": "*", "Range": "bytes=0-0"}, 304),
        ({"If-None-Match": '"other"'}, 200),
        ({"If-Match": f'"other", {etag}'}, 200),
        ({"If-Match": f"W/{etag}"}, 412),
        ({"If-Match": '"other"', "If-None-Match": etag}, 412),
        (BROWSER, 200),
        ({"Too-Long": "x" * 9000}, 400),
    ]:
        async with http.get(link.url, headers=headers) as response:
            assert (response.status, response.headers["Server"]) == (expected, "Trimaran"), headers


async def test_a_new_version_keeps_the_grant(devices: Devices, ana: Device, tmp_path: Path) -> None:
    await share_and_link(ana, tmp_path, 1000)
    trackers = (await raw_member(devices, "ana")).trackers
    before = (await trackers.show_file("boats", NAME)).public_link_grant
    (tmp_path / "newer").write_text("text")
    await ana.share(tmp_path / "newer", name=NAME, replace=True)
    assert before is not None
    assert (await trackers.show_file("boats", NAME)).public_link_grant == before


@pytest.mark.usefixtures("large_shares")
async def test_a_link_serves_its_own_files_after_a_new_version_and_nothing_later(
    devices: Devices, ana: Device, http: aiohttp.ClientSession, tmp_path: Path
) -> None:
    (folder := tmp_path / "boat").mkdir()
    hull, sail = os.urandom(300_000), os.urandom(300_000)
    (folder / "hull").write_bytes(hull)
    (folder / "sail").write_bytes(sail)
    (folder / "mast").write_bytes(b"mast")
    await ana.share(folder, "boats")
    link = await ana.links.create("boats/boat", valid_seconds=3600)
    (folder / "sail").write_bytes(os.urandom(len(sail)))
    (folder / "mast").rename(folder / "moved")
    (folder / "later").write_bytes(b"added after the link")
    await ana.share(folder, "boats", replace=True)
    for is_restarted in (False, True):
        if is_restarted:
            await ana.stop()
            await ana.start(public_links=PublicLinkAddress())  # The home remembers the port.

            async def is_served() -> bool:
                with suppress(aiohttp.ClientError):
                    return await status(http, link.url) == 200
                return False

            await until(is_served)
        for name, content in (("hull", hull), ("sail", sail), ("mast", b"mast")):
            async with http.get(link.url + name) as response:
                assert (response.status, await response.read()) == (200, content)
        assert [await status(http, link.url + name) for name in ("later", "moved")] == [404, 404]
        async with http.get(link.url) as response:
            page = await response.text()
        assert ("hull" in page, "/later" in page, "/moved" in page) == (True, False, False)


async def test_a_link_to_a_downloaded_file_keeps_its_version_until_that_leaves_the_history(
    devices: Devices, ana: Device, http: aiohttp.ClientSession, tmp_path: Path
) -> None:
    ben, source = await devices.add("ben"), tmp_path / "plan"
    source.write_bytes(first := os.urandom(100_000))
    await ben.share(source, "boats")
    await ana.get("boats/plan", tmp_path / "got")
    link = await ana.links.create("boats/plan", valid_seconds=3600)
    source.write_bytes(os.urandom(100_000))
    await ben.share(source, "boats", replace=True)
    await ana.get("boats/plan", tmp_path / "got", replace=True)
    async with http.get(link.url) as response:  # The old version is served from the trash.
        assert await response.read() == first
    await ben.rm("boats/plan@1")
    await until_gone(http, link)


async def test_a_renewed_certificate_is_used_only_once_its_key_matches(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def served_certificate() -> bytes:
        return (await asyncio.to_thread(ssl.get_server_certificate, ("127.0.0.1", port))).encode()

    load, failures = ssl.SSLContext.load_cert_chain, list[OSError]()

    def record_failures(context: ssl.SSLContext, *paths: str) -> None:
        try:
            load(context, *paths)
        except OSError as error:
            failures.append(error)
            raise

    monkeypatch.setattr(ssl.SSLContext, "load_cert_chain", record_failures)
    monkeypatch.setattr("peer.public_links.server.CERTIFICATE_SECONDS", 0.05)
    (old, old_key), (new, new_key) = self_signed(), self_signed()
    certificate, key, port = tmp_path / "cert.pem", tmp_path / "key.pem", free_ports(1)[0]
    certificate.write_bytes(old)
    key.write_bytes(old_key)
    address = PublicLinkAddress(
        listen=f"127.0.0.1:{port}", url="https://links.example", certificate=str(certificate), key=str(key)
    )
    ana = await devices.add("ana", public_links=address)
    await ana.configure_group(public_links=True)
    await share_and_link(ana, tmp_path, size_bytes=1)

    write_durably(certificate, new)
    await until(lambda: failures)
    assert await served_certificate() == old
    write_durably(key, new_key)
    await eventually(served_certificate, lambda served: served == new)


async def test_a_link_to_one_file_reveals_nothing_else_of_its_folder(
    ana: Device, http: aiohttp.ClientSession, tmp_path: Path
) -> None:
    content = os.urandom(700_001)
    await ana.share(
        write(tmp_path / "Merger", {"Drafts/offer.pdf": content, "Drafts/Salaries": "9", "Plan": "x"})
    )
    await fails("no-such-path", ana.links.create("boats/Merger/Drafts"))
    await fails("usage", ana.links.create("boats/Merger/"))
    link = await ana.links.create("boats/Merger/Drafts/offer.pdf", torrent=tmp_path / "torrent")
    assert (link.kind, link.size_bytes, link.reason) == ("file", len(content), "")
    revealed = link.url + (tmp_path / "torrent").read_text("latin-1")
    async with http.get(link.url) as response:
        assert await response.read() == content
        revealed += str(response.headers)
    async with http.get(link.url, headers=BROWSER) as response:
        revealed += await response.text()
    assert not [name for name in ("boats", "Merger", "Drafts", "Salaries") if name in revealed]
    base = link.url.removesuffix("offer.pdf")
    for path in (
        "",
        "Merger/",
        "Merger/Plan",
        "Salaries",
        "offer.pdf/Plan",
        "offer.pdf/../Salaries",
        "offer.pdf//",
    ):
        async with http.get(URL(base + path, encoded=True)) as response:
            assert response.status == 404, path


async def test_a_file_with_the_bytes_of_a_linked_manifest_is_only_that_file(
    ana: Device, http: aiohttp.ClientSession, tmp_path: Path
) -> None:
    await ana.share(write(tmp_path / "Merger", Salaries="9"))
    await ana.links.create("boats/Merger")
    manifest_id = (await ana.files.info("boats/Merger")).manifest_id
    root = next((ana.home / "linked").rglob(f"{manifest_id}*")).read_bytes()
    await ana.share(write(tmp_path / "Press", {"flyer.pdf": root}))
    link = await ana.links.create("boats/Press/flyer.pdf")
    async with http.get(link.url) as response:
        assert await response.read() == root
    async with http.get(f"{link.url}/Salaries") as response:
        assert response.status == 404


@pytest.mark.parametrize("end", ["deleted", "withdrawn", "unshared"])
async def test_a_link_to_one_file_lasts_as_long_as_its_content(
    ana: Device, http: aiohttp.ClientSession, tmp_path: Path, end: str
) -> None:
    site = write(tmp_path / "site", offer="first", notes="1")
    await ana.share(site)
    link = await ana.links.create("boats/site/offer")
    await ana.share(write(site, notes="22"), replace=True)
    await ana.share(write(site, offer="confidential"), replace=True)
    async with http.get(link.url) as response:
        assert await response.text() == "first"
    if end == "deleted":
        (site / "offer").unlink()
        await ana.share(site, replace=True)
    elif end == "withdrawn":
        await ana.rm("boats/site@1")  # It makes no difference that version 2 has the same file.
    else:
        await ana.unshare("boats/site", force=True)
    await eventually(lambda: status(http, link.url), lambda found: found == 404)
    (ended,) = await eventually(ana.links.list, lambda links: links[0].ended_at)
    assert {"deleted": "moved or deleted", "unshared": "no longer shares"}.get(end, end) in ended.reason
    await until(lambda: not copies_of_linked_files(ana))
    await ana.restart(public_links=PublicLinkAddress())
    assert await ana.links.list() == [ended] and ended.url == ""
    assert link.url.split("/")[-2].encode() not in (
        ana.internals.session.database.setting("public-links") or b""
    )
    await ana.links.revoke(link.url)
    assert await ana.links.list() == []
    await ana.share(write(site, offer="first"), force=True)
    with suppress(
        aiohttp.ClientConnectionError
    ):  # A daemon that starts without links does not listen for them.
        assert await status(http, link.url) == 404


@pytest.mark.parametrize("is_withdrawn", [False, True])
async def test_a_link_to_one_file_survives_pruning_but_no_withdrawal_while_its_device_is_off(
    devices: Devices, ana: Device, http: aiohttp.ClientSession, tmp_path: Path, is_withdrawn: bool
) -> None:
    ben = await devices.add("ben")
    await ben.share(site := write(tmp_path / "site", offer="first", notes="1"))
    await ana.sync.add("boats/site", tmp_path / "anas")
    await ana.until_sync(lambda folder: folder.present)
    link = await ana.links.create("boats/site/offer")
    await ana.stop()
    await ben.share(write(site, notes="22"), replace=True)
    if is_withdrawn:
        await ben.rm("boats/site@1")
    else:
        for node in devices.trackers.nodes:
            versions = node.machine.state.versions
            await until(partial(versions.get, "boats/site", "1"))
            versions.drop("boats/site", "1")
    await ana.start(public_links=PublicLinkAddress())
    await until(lambda: (tmp_path / "anas/notes").read_text() == "22")
    await eventually(lambda: status(http, link.url), lambda found: found == (404 if is_withdrawn else 200))


async def test_a_link_includes_the_latest_save_or_says_that_it_does_not(
    ana: Device, http: aiohttp.ClientSession, tmp_path: Path
) -> None:
    await ana.sync.add("boats/site", site := write(tmp_path / "site", offer="first"))
    await ana.until_sync(lambda folder: folder.sync_state == "up-to-date")
    write(site, offer="corrected")
    link = await ana.links.create("boats/site/offer")
    async with http.get(link.url) as response:
        assert (await response.text(), link.warnings) == ("corrected", [])

    await ana.sync.pause("boats/site")
    write(site, notes="new")
    assert not (await ana.links.create("boats/site/offer")).warnings
    (warning,) = (await ana.links.create("boats/site")).warnings
    assert "not shared yet" in warning


async def save_until_pruned(editor: Device, file: Path, version: int) -> None:
    """Overwrite a synced file in place until the history has lost a version."""
    with pytest.MonkeyPatch.context() as patch:
        # The last version of an hour is not pruned, so no hour may end.
        patch.setattr("state_machine.rules.content.history.HOUR_MS", 1 << 60)
        for number in range(30):
            history = await editor.log("boats/site")
            if version not in [listed.version for listed in history]:
                return
            file.write_text(f"save {number}")
            await eventually(partial(editor.log, "boats/site"), partial(is_newer, history[-1].version))
    raise AssertionError(f"version {version} is never pruned")


def is_newer(version: int, history: list[FileView]) -> bool:
    return history[-1].version > version


@pytest.mark.ci_cases("site/quote-ben")
@pytest.mark.parametrize(
    ("shared", "editor"), [("site/quote", "ana"), ("site/quote", "ben"), ("site", "ben")]
)
async def test_a_link_keeps_its_content_after_pruning_until_any_later_withdrawal(
    devices: Devices, ana: Device, http: aiohttp.ClientSession, tmp_path: Path, shared: str, editor: str
) -> None:
    ben, content = await devices.add("ben"), os.urandom(700_001)
    await ana.sync.add("boats/site", write(tmp_path / "ana.site", quote="draft"))
    await ben.sync.add("boats/site", tmp_path / "ben.site")
    await arrives(tmp_path / "ben.site/quote", "draft")
    (tmp_path / f"{editor}.site/quote").write_bytes(content)  # Only a version's author prunes it.
    await until(
        lambda: all((tmp_path / f"{user}.site/quote").read_bytes() == content for user in ("ana", "ben"))
    )
    await ana.until_sync(lambda folder: folder.sync_state == "up-to-date")
    link = await ana.links.create(f"boats/{shared}")
    url = link.url + ("quote" if link.kind == "folder" else "")
    assert link.is_kept and not link.is_outdated

    await save_until_pruned(ana if editor == "ana" else ben, tmp_path / f"{editor}.site/quote", link.version)
    await ana.restart(public_links=PublicLinkAddress())
    (listed,) = await eventually(ana.links.list, lambda links: not links[0].reason)
    assert (listed.version, listed.is_outdated) == (link.version, True)
    async with http.get(url) as response:
        assert await response.read() == content

    await ana.rm(f"boats/site@{(await ana.log('boats/site'))[-2].version}")
    await until_gone(http, link)
    (ended,) = await eventually(ana.links.list, lambda links: links[0].ended_at)
    assert "withdrawn" in ended.reason


async def test_without_space_for_a_copy_a_link_says_so_and_ends_with_its_version(
    ana: Device, http: aiohttp.ClientSession, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await ana.sync.add("boats/site", site := write(tmp_path / "site", quote="draft"))
    await eventually(lambda: ana.ls("boats"))
    write(site, quote="final")
    await eventually(lambda: ana.log("boats/site"), lambda versions: len(versions) == 2)
    await ana.until_sync(lambda folder: folder.sync_state == "up-to-date")
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=0))
        link = await ana.links.create("boats/site/quote")
    assert not link.is_kept and await status(http, link.url) == 200
    await save_until_pruned(ana, site / "quote", link.version)
    await until_gone(http, link)
    (ended,) = await eventually(ana.links.list, lambda links: links[0].ended_at)
    assert "could not keep a copy" in ended.reason


async def test_a_new_link_replaces_a_damaged_copy(ana: Device, tmp_path: Path) -> None:
    await ana.share(write(tmp_path / "site", quote="final"))
    await ana.links.create("boats/site/quote")
    (copy,) = (file for file in ana.home.glob("linked/*/*") if file.is_file())
    copy.write_text("wrong")
    assert (await ana.links.create("boats/site/quote")).is_kept
    assert copy.read_text() == "final"
