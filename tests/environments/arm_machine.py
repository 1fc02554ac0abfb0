"""An emulated arm64 machine with the CPU and the page size of a Raspberry Pi 5."""

import contextlib
import os
import pathlib
import shlex
import shutil
import subprocess
from collections.abc import Iterator

from tests.harness.paths import REPOSITORY

MIRROR = "deb http://deb.debian.org/debian trixie main"
PACKAGES = [
    "bash",
    "bubblewrap",
    "busybox-static",
    "coreutils",
    "dash",
    "grep",
    "libstdc++6",
    "linux-image-arm64-16k",
    "python3",
]
KERNEL_MODULES = ["failover", "net_failover", "virtio_net"]
# QEMU's user networking maps this address to the host's loopback interface.
HOST_ADDRESS = "10.0.2.2"
# Many boards have a 39-bit address space. Debian's kernels do not, so a limit stands in for it.
ADDRESS_SPACE_KIB = 2**39 // 1024

# Sandboxes call `pivot_root`, which does not work in an initramfs.
INIT = """#!/busybox sh
/busybox mkdir -p /root
/busybox mount -t tmpfs -o mode=755,size=2g root /root
/busybox cp -a /system/. /root
/busybox rm -r /system
exec /busybox switch_root /root /bin/sh /boot.sh
"""
BOOT = """set -e
export PATH=/usr/bin:/usr/sbin
busybox mount -t proc proc /proc
busybox mount -t sysfs sys /sys
busybox mount -t devtmpfs dev /dev
ln -s /proc/self/fd /dev/fd
for module in /modules/*; do busybox insmod "$module"; done
busybox ip link set lo up
busybox ip link set eth0 up
busybox ip address add 10.0.2.15/24 dev eth0
busybox ip route add default via {host}
busybox grep -m 1 KernelPageSize /proc/self/smaps
ulimit -v {address_space}
chown pi /home/pi
busybox setsid busybox su pi -c {command}
"""


def debian_root() -> pathlib.Path:
    """Return a directory with the unpacked arm64 packages, which are downloaded once."""
    cache = os.environ.get("XDG_CACHE_HOME") or pathlib.Path.home() / ".cache"
    root = pathlib.Path(cache, "swarm-arm-machine")
    package_list = root / "packages"
    if not package_list.exists() or package_list.read_text().split() != PACKAGES:
        shutil.rmtree(root, ignore_errors=True)
        partial = root.with_suffix(".partial")
        shutil.rmtree(partial, ignore_errors=True)
        partial.parent.mkdir(parents=True, exist_ok=True)
        # `extract` runs no maintainer script, and so needs no emulation.
        options = ["--variant=extract", "--architectures=arm64", "--skip=check/qemu"]
        include = f"--include={','.join(PACKAGES)}"
        command = ["mmdebstrap", *options, include, "trixie", partial, MIRROR]
        subprocess.run(command, check=True)
        partial.rename(root)
        package_list.write_text(" ".join(PACKAGES))
    return root


@contextlib.contextmanager
def running_machine(
    root: pathlib.Path, package: pathlib.Path, user_command: str, work: pathlib.Path
) -> Iterator[subprocess.Popen]:
    """Boot the machine, which runs `user_command` unprivileged. Its console goes to `pi.log`."""
    initramfs = work / "initramfs"
    _write_system(root, package, user_command, initramfs / "system")
    shutil.copy(root / "usr/bin/busybox", initramfs)
    (initramfs / "init").write_text(INIT)
    (initramfs / "init").chmod(0o755)
    archive = "find . | cpio --quiet --create --format=newc --owner=0:0 > ../initrd"
    subprocess.run(archive, shell=True, cwd=initramfs, check=True)

    command = [
        "qemu-system-aarch64",
        *("-machine", "virt", "-cpu", "cortex-a76", "-m", "4096"),
        *("-kernel", next(root.glob("boot/vmlinuz-*")), "-initrd", work / "initrd"),
        *("-append", "console=ttyAMA0 panic=-1 quiet", "-no-reboot"),
        *("-netdev", "user,id=n", "-device", "virtio-net-pci,netdev=n,romfile="),
        *("-display", "none", "-serial", f"file:{work / 'pi.log'}"),
    ]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL) as machine:
        try:
            yield machine
        finally:
            machine.kill()


def _write_system(
    root: pathlib.Path, package: pathlib.Path, user_command: str, system: pathlib.Path
) -> None:
    unneeded = shutil.ignore_patterns("modules", "share", "linux-image-*")
    shutil.copytree(root / "usr", system / "usr", symlinks=True, ignore=unneeded)
    subprocess.run(["dpkg-deb", "--extract", package, system], check=True)
    for name in ["bin", "lib", "sbin"]:
        (system / name).symlink_to(f"usr/{name}")
    for name in ["dev", "etc", "home/pi", "modules", "proc", "run", "sys", "tmp"]:
        (system / name).mkdir(parents=True)
    for name in ["docs/site", "docs/tutorial"]:
        shutil.copytree(REPOSITORY / name, system / "opt" / name)
    (system / "tmp").chmod(0o1777)
    (system / "etc/passwd").write_text("pi:x:1000:1000::/home/pi:/bin/sh\n")
    (system / "etc/group").write_text("pi:x:1000:\n")

    # The names sort in the order in which the modules must be loaded.
    for name in KERNEL_MODULES:
        for module in root.glob(f"usr/lib/modules/**/{name}.ko.xz"):
            shutil.copy(module, system / "modules")
    boot = BOOT.format(
        host=HOST_ADDRESS,
        address_space=ADDRESS_SPACE_KIB,
        command=shlex.quote(user_command),
    )
    (system / "boot.sh").write_text(boot)
