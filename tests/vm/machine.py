"""A Debian machine under QEMU, whose disk has a volatile write cache.

Invariant: cutting the power loses every write that the guest has not flushed, and no other.
`test_power_loss` checks both with a control program.
"""

import contextlib
import os
import pathlib
import shlex
import socket
import subprocess
import time
from collections.abc import Callable

from tests.vm.disk import VolatileDisk

IMAGE_DIRECTORY = (
    pathlib.Path(os.environ.get("XDG_CACHE_HOME") or pathlib.Path.home() / ".cache")
    / "swarm-vm"
)
KERNEL_ARGUMENTS = (
    "root=/dev/nvme0n1 rootwait ro console=ttyS0 quiet mitigations=off"
    " cryptomgr.notests lsm=landlock,lockdown,yama,apparmor"
)
# QEMU's NVMe device ignores forced unit access, so it would lose the last commit of the file
# system's journal. It only holds the image, from which this script switches to the real disk.
SWITCH_ROOT = (
    "PATH=/usr/sbin:/usr/bin; modprobe virtio_blk; mount -t devtmpfs dev /dev;"
    " mount /dev/vda /mnt; cd /mnt; mount --move /dev dev; pivot_root . mnt; exec chroot . {}"
)
# Generous, because the processor is emulated: KVM is often missing or faulty in CI.
TIMEOUT_SECONDS = 400


class VirtualMachine:
    """A machine with the users root, anna (who may use sudo) and ben.

    Attributes:
        ssh_options: Arguments with which `ssh USER@vm` reaches it.
    """

    def __init__(self, directory: pathlib.Path):
        """Copy the image's disk into `directory`."""
        self._directory = directory
        self._qemu: subprocess.Popen[bytes] | None = None
        self._volatile_disk: VolatileDisk | None = None
        self._disk = directory / "disk"
        copy = ["cp", "--sparse=always", IMAGE_DIRECTORY / "disk", self._disk]
        subprocess.run(copy, check=True)
        self.ssh_options = ["-F", str(directory / "ssh-config")]
        host_key = (IMAGE_DIRECTORY / "host-key.pub").read_text()
        (directory / "known-hosts").write_text(f"vm {host_key}")

    def put(self, source: pathlib.Path, target: str) -> None:
        """Copy a file onto the disk, before the first boot."""
        write = ["debugfs", "-w", "-R", f"write {source} {target}", self._disk]
        subprocess.run(write, check=True, capture_output=True)

    def power_on(self, *, memory_mib: int, init: str = "/sbin/init") -> None:
        """Start the machine, with this command line as its first process."""
        directory = self._directory
        (directory / "console").unlink(missing_ok=True)
        self._volatile_disk = VolatileDisk(self._disk, directory / "disk.sock")
        port = _free_port()
        (directory / "ssh-config").write_text(
            f"HostName 127.0.0.1\nPort {port}\nHostKeyAlias vm\n"
            f"IdentityFile {IMAGE_DIRECTORY}/key\nUserKnownHostsFile {directory}/known-hosts\n"
        )
        arguments = (
            f'{KERNEL_ARGUMENTS} init=/bin/sh -- -c "{SWITCH_ROOT.format(init)}"'
        )
        command = [
            *("setpriv", "--pdeathsig=KILL"),
            *("qemu-system-x86_64", "-accel", "tcg", "-cpu", "Nehalem,+rdrand"),
            *("-m", str(memory_mib), "-display", "none", "-serial", "file:console"),
            *("-kernel", str(IMAGE_DIRECTORY / "kernel"), "-append", arguments),
            *(
                "-drive",
                "file=nbd+unix:///?socket=disk.sock,format=raw,if=none,id=disk",
            ),
            *("-device", "virtio-blk-pci,drive=disk,discard=off,write-zeroes=off"),
            *(
                "-drive",
                f"file={IMAGE_DIRECTORY}/disk,format=raw,if=none,id=image,readonly=on",
            ),
            *("-device", "nvme,drive=image,serial=1"),
            *(
                "-nic",
                f"user,model=virtio-net-pci,hostfwd=tcp:127.0.0.1:{port}-10.0.2.15:22",
            ),
        ]
        self._qemu = subprocess.Popen(command, cwd=directory, stdin=subprocess.DEVNULL)

    def boot(self, *, memory_mib: int) -> None:
        """Start the machine, and wait until it accepts logins."""
        self.power_on(memory_mib=memory_mib)
        self.wait_for("root", "systemctl is-system-running --wait; true")

    def reboot(self) -> None:
        """Shut the machine down cleanly, and wait until it accepts logins again."""
        boot_id = "cat /proc/sys/kernel/random/boot_id"
        before = self.succeed("root", boot_id).strip()
        self.run("root", "systemctl reboot")
        self.wait_for("root", f"[ $({boot_id}) != {before} ]")

    def cut_power(self) -> None:
        """Lose the memory, and the disk's write cache."""
        if self._qemu is not None:
            self._qemu.kill()
            self._qemu.wait()
            self._qemu = None
            self._volatile_disk.lose_power()

    def run(self, user: str, script: str) -> subprocess.CompletedProcess[str]:
        """Run a bash script in the user's login session, which lasts until `log_out`."""
        sharing = [
            "-oControlMaster=auto",
            "-oControlPersist=yes",
            "-oConnectTimeout=20",
        ]
        command = [*self._ssh(user), *sharing, "vm", f"bash -c {shlex.quote(script)}"]
        return subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
        )

    def succeed(self, user: str, script: str) -> str:
        """Run a script whose commands must all succeed, and return its standard output."""
        result = self.run(user, f"set -e\n{script}")
        assert result.returncode == 0, f"$ {script}\n{result.stdout}{result.stderr}"
        return result.stdout

    def wait_for(self, user: str, script: str) -> None:
        """Repeat a script until it succeeds."""
        self.wait_until(
            f"`{script}` succeeds",
            lambda: self.run(user, script).returncode == 0,
            poll_seconds=2,
        )

    def log_out(self, user: str) -> None:
        """End the user's login session."""
        subprocess.run([*self._ssh(user), "-O", "exit", "vm"], capture_output=True)

    def console(self) -> str:
        """Return the complete lines that it has printed since `power_on`."""
        with contextlib.suppress(FileNotFoundError):
            text = (self._directory / "console").read_text(errors="replace")
            return text[: text.rfind("\n") + 1]
        return ""

    def wait_until(
        self,
        description: str,
        condition: Callable[[], object],
        *,
        poll_seconds: float = 0.02,
    ) -> None:
        """Wait for a condition, and fail with the end of the console's output."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not condition():
            is_running = self._qemu.poll() is None
            assert is_running and time.monotonic() < deadline, (
                f"waited in vain until {description}\n{self.console()[-3000:]}"
            )
            time.sleep(poll_seconds)

    def _ssh(self, user: str) -> list[str]:
        control = f"-oControlPath={self._directory}/{user}.sock"
        return ["ssh", *self.ssh_options, "-oBatchMode=yes", control, "-l", user]


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]
