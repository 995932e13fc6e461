"""Runs the guides' commands for servers on three hosts with a real systemd."""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable

import pytest

from testkit.hosts.guides import commands, confirmed, renamed
from testkit.hosts.host import Host, wait_for
from testkit.hosts.user import PASSWORD, RemoteUser
from testkit.upgrades.releases import read_released
from trimaran import __version__

pytestmark = pytest.mark.timeout(3600)

DATA = "/var/lib/trimaran"
SNAPSHOTS = "/var/lib/trimaran-snapshots"
TRIMARAN = "sudo -u trimaran trimaran"
INSTALL_PYTHON, INSTALL = (commands("install", "With systemd", index) for index in range(2))
CREATE = commands("cluster", "Create a cluster on servers")


def run_on_hosts(hosts: list[Host], script: str) -> None:
    """Run each part of a script on the host that its `# on hostN` line names, and copy new invites to all hosts."""
    for name, part in re.findall(r"# on (host\d)\n([^#]*)", script):
        (host,) = (host for host in hosts if host.name == name)
        host.run(part)
        for invite in re.findall(r"> (\S+)", part):
            for other in set(hosts) - {host}:
                shutil.copy(host.path(invite), other.path(invite))


def unit_property(host: Host, name: str) -> str:
    return host.attempt(f"systemctl show --value --property {name} trimaran-tracker").stdout.strip()


def lose_disk(host: Host) -> None:
    host.run(f"systemctl stop trimaran-tracker; find {DATA} {SNAPSHOTS} -mindepth 1 -delete")


def check_start_fails_permanently(host: Host, exit_code: int, message: str) -> None:
    assert not host.succeeds("systemctl start trimaran-tracker")
    # A unit that will restart is "activating" instead.
    assert unit_property(host, "ActiveState") == "failed"
    assert unit_property(host, "ExecMainStatus") == str(exit_code)
    wait_for(lambda: message in journal(host), "the error in the journal")


def journal(host: Host) -> str:
    return host.attempt("journalctl --unit trimaran-tracker --output cat").stdout


def add_other_nodes(hosts: list[Host]) -> None:
    """Repeat the creation of the cluster, except for the step that creates its first node."""
    run_on_hosts(hosts, re.sub(r".* tracker init --node-id n1 .*\n", "", CREATE))


def test_cluster_lifecycle(boot_host: Callable[[int], Host]) -> None:
    hosts = [boot_host(number) for number in (1, 2, 3)]
    for host in hosts:
        host.run(INSTALL_PYTHON + INSTALL)
    run_on_hosts(hosts, CREATE)
    ana = RemoteUser([f"{host.name}:7000" for host in hosts], hosts[0].path(f"{DATA}/ca.pem"))
    ana.wait_for_nodes()
    hosts[0].run(f"{TRIMARAN} invite create --account --quiet > account.invite")
    ana.register(hosts[0].path("account.invite").read_text())
    ana.check_cluster()

    check_peer_units_and_reboot(hosts, ana)
    check_restarts(hosts[2], ana)
    check_loss_of_each_disk(hosts, ana)
    check_backup_and_restore(hosts, ana)


def test_upgrade_from_an_older_python(boot_host: Callable[[int], Host]) -> None:
    host = boot_host(1)
    host.path("/root/earlier.tar").write_bytes(read_released("1.2.0"))
    host.run("mkdir /root/earlier; tar -xf /root/earlier.tar -C /root/earlier")
    host.run(INSTALL.replace("python3.14", "python3"), "/root/earlier")
    assert host.run("/opt/trimaran/bin/python --version").startswith("Python 3.13.")
    run_on_hosts([host], CREATE.partition("# on host2")[0])
    ana = RemoteUser(["host1:7000"], host.path(f"{DATA}/ca.pem"))
    ana.wait_for_nodes(1)
    ana.register(host.run(f"{TRIMARAN} invite create --account --quiet 2>/dev/null"))
    ana.check_cluster(1)

    host.run(INSTALL_PYTHON + commands("upgrade", "Upgrade a server"))
    ana.check_cluster(1)
    assert __version__ in host.run(f"{TRIMARAN} cluster status")
    assert "python3.14" in host.run(f"readlink /proc/{unit_property(host, 'MainPID')}/exe")
    assert not host.succeeds("systemctl is-active trimaran-peer"), "An unused service has been started."


def check_peer_units_and_reboot(hosts: list[Host], ana: RemoteUser) -> None:
    _, mirror, peer = hosts
    model = ana.directory / "model"
    model.mkdir()

    def publish(content: str) -> None:
        (model / "weights").write_text(content)
        ana.cli.answer("share", str(model), "--group", "crew", "--replace")

    def check_peers(version: int, content: str) -> None:
        wait_for(
            lambda: mirror.succeeds(f"grep -x {version} /srv/trimaran/model.version"), "the mirror's command"
        )
        assert mirror.path("/srv/trimaran/crew/model/weights").read_text() == content
        # The daemon of the unit must do the download, not one that the command starts.
        wait_for(lambda: peer.succeeds("ss -Hltn sport = 7200 | grep LISTEN"), "the peer unit")
        get = f"get crew/model --output /tmp/{content} --home /var/lib/trimaran-peer"
        peer.run(f"sudo -u trimaran-peer trimaran {get}", "/tmp")
        assert peer.run(f"cat /tmp/{content}/model/weights") == content

    ana.cli.answer("group", "create", "crew")
    ana.groups.insert(0, "crew")
    publish("first")
    mirror.path("crew.key").write_text(ana.cli.answer("key", "create", "crew", "--name", "servers")["key"])
    mirror.run(commands("fleets", "With systemd"))
    shutil.copy(ana.directory / "ca.pem", peer.path("ca.pem"))
    with_password = f"sudo TRIMARAN_PASSWORD='{PASSWORD}' "  # A reader types it at the prompt.
    peer.run(commands("install", "Run an always-on peer").replace("sudo ", with_password))
    check_peers(1, "first")

    for host in hosts:
        host.crash()
    for host in reversed(hosts):  # The peers boot before the trackers have a quorum.
        host.boot()
    ana.check_cluster()
    publish("second")
    check_peers(2, "second")
    for host in (mirror, peer):
        host.run("systemctl disable --now trimaran-peer")


def check_restarts(host: Host, ana: RemoteUser) -> None:
    killed = unit_property(host, "MainPID")
    host.run(f"kill -KILL {killed}")
    wait_for(lambda: unit_property(host, "MainPID") not in (killed, "0"), "a new process")
    ana.check_cluster()
    host.run(commands("cluster", "Restart or upgrade"))

    # The listen address is missing for more starts than systemd allows by default.
    host.run(f"ip address delete {host.address}/24 dev eth0")
    host.path("/etc/trimaran/tracker.env").write_text(f"TRIMARAN_HTTP_LISTEN={host.address}:7000\n")
    assert not host.succeeds("systemctl restart trimaran-tracker")
    wait_for(lambda: int(unit_property(host, "NRestarts")) > 5, "six restarts")
    assert "Check that this host has the address" in journal(host)
    host.run(f"ip address add {host.address}/24 dev eth0")
    ana.check_cluster()

    host.run(f"systemctl stop trimaran-tracker; mv {DATA}/raft {DATA}/lost")
    check_start_fails_permanently(host, 8, "There is no journal in the data folder")
    host.run(f"rm -rf {DATA}/raft; mv {DATA}/lost {DATA}/raft; systemctl start trimaran-tracker")
    ana.check_cluster()


def check_loss_of_each_disk(hosts: list[Host], ana: RemoteUser) -> None:
    for number, host in enumerate(hosts, 1):
        survivor = hosts[number % 3]
        lose_disk(host)
        check_start_fails_permanently(host, 2, "is not a node's data folder")
        names = {"n1": f"n{number}", "n4": f"n{number}", "host2": survivor.name, "host4": host.name}
        run_on_hosts(hosts, renamed(commands("cluster", "Replace a node"), names))
        ana.check_cluster()


def check_backup_and_restore(hosts: list[Host], ana: RemoteUser) -> None:
    first, second, third = hosts
    # The last replacement has left an operator on host1 only.
    backup = commands("backup", "Take snapshots")
    first.run(backup)
    third.run(commands("backup", "Take nightly snapshots"))
    third.run(f"systemctl is-active trimaran-snapshot.timer; tar -cf snapshots.tar -C {SNAPSHOTS} .")
    shutil.copy(third.path("snapshots.tar"), first.path("snapshots.tar"))
    ana.cli.answer("group", "create", "after-the-snapshot")

    for host in hosts:
        lose_disk(host)
    first.run(f"tar -xf snapshots.tar -C {SNAPSHOTS}")
    export_passphrase = backup.splitlines()[0]
    first.run(f"{export_passphrase}\n{confirmed(commands('backup', 'Restore from a snapshot'))}")
    ana.wait_for_nodes(1)
    add_other_nodes(hosts)
    ana.check_cluster()

    lose_disk(second)
    lose_disk(third)
    first.run("systemctl stop trimaran-tracker")
    restore = confirmed(commands("backup", "Restore from a surviving node"))
    first.run(restore.replace("# exits with 2", "&& exit 1 || test $? = 2 #"))
    ana.wait_for_nodes(1)
    add_other_nodes(hosts)
    ana.check_cluster()
