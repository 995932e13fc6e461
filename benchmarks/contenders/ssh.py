"""The rsync and scp contenders, which copy from a private sshd into an empty directory."""

from __future__ import annotations

import shutil
import subprocess
import time
from pathlib import Path

from benchmarks.contenders.contender import Contender, Run
from testkit.network.ports import free_ports
from testkit.network_namespaces import Host
from testkit.processes import TICKS, Process, wait_until

SSHD = "/usr/sbin/sshd"


def start_sshd(folder: Path, host: Host) -> tuple[Process, int]:
    """Start a server and return it with its port. Its clients use the files `key` and `ssh.conf` in the folder."""
    key, (port,) = folder / "key", free_ports(1)
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    Path("/run/sshd").mkdir(exist_ok=True)
    (folder / "sshd.conf").write_text(
        f"ListenAddress {host.address}:{port}\nHostKey {key}\nAuthorizedKeysFile {key}.pub\nStrictModes no\n"
        f"AuthenticationMethods publickey\nPidFile none\nSubsystem sftp internal-sftp\nSetEnv HOME={folder}\n"
    )
    # Use AES-GCM, as TLS does. With hardware support, it is faster than ssh's default cipher.
    (folder / "ssh.conf").write_text(
        f"HostName {host.address}\nPort {port}\nIdentityFile {key}\nCiphers aes128-gcm@openssh.com\n"
        f"UserKnownHostsFile {folder}/known\nStrictHostKeyChecking accept-new\nBatchMode yes\n"
    )
    server = Process(
        [SSHD, "-D", "-e", "-f", str(folder / "sshd.conf")], folder / "sshd.log", prefix=host.prefix
    )
    wait_until(lambda: "listening" in server.output(), 10, "sshd listens", [server])
    return server, port


class Rsync(Contender):
    name = "rsync"

    @staticmethod
    def missing() -> str | None:
        is_here = shutil.which("rsync") and shutil.which(SSHD)
        return None if is_here else "rsync or sshd is not installed (Debian: rsync, openssh-server)"

    def start(self) -> None:
        self.processes.append(start_sshd(self.work.folder, self.work.seeders[0])[0])
        self.settings = self.work.folder / "ssh.conf"

    def copy(self, source: Path, folder: Path) -> str:
        """Return the shell command that copies `source` into `folder`."""
        return f'rsync -a -e "ssh -F {self.settings}" "seeder:{source}" "{folder}/"'

    def script(self) -> str:
        """Return a shell script that runs the downloads of all leechers in parallel."""
        folders = [target.parent for target in self.targets()]
        return (
            "".join(f'mkdir "{folder}"; {self.copy(self.work.source, folder)} &\n' for folder in folders)
            + "wait\n"
        )

    def go(self) -> Run:
        before, started_at = self.cpu_seconds(), time.monotonic()
        result = subprocess.run(
            [*self.work.leechers[0].prefix, "sh", "-ec", self.script() + "cat /proc/$$/stat"],
            capture_output=True, text=True, check=True,
        )  # fmt: skip
        seconds = time.monotonic() - started_at
        cpu = sum(int(field) for field in result.stdout.rpartition(")")[2].split()[11:15]) / TICKS
        return Run(seconds, seconds, self.cpu_seconds() - before + cpu, self.peak_bytes())


class Scp(Rsync):
    name = "scp"

    def copy(self, source: Path, folder: Path) -> str:
        return f'scp -qr -F "{self.settings}" "seeder:{source}" "{folder}/"'
