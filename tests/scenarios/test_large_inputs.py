"""A large input is read and sent again only as far as it has changed."""

import re

from tests.harness.prerequisites import skip_unsupported

INPUT_BYTES = 32 << 20
CHECKSUM = "swarm run cksum ::: input"


def test_unchanged_input_is_not_read_but_a_disguised_edit_is_noticed(machine):
    file_system = machine.succeed("stat --file-system --format=%T .").stdout.strip()
    if file_system not in ("ext2/ext3", "xfs", "btrfs"):
        skip_unsupported("remembered hashes", f"the tests' files are on {file_system}")
    machine.succeed(f"truncate --size={INPUT_BYTES} input")
    # The first run may come too soon after the file's creation to rely on its times.
    machine.succeed(f"{CHECKSUM} && {CHECKSUM}")

    # A shell's counters include the programs that it has waited for.
    counters = machine.succeed(f"{CHECKSUM} && cat /proc/$$/io").stdout
    assert int(re.findall(r"rchar: (\d+)", counters)[0]) < INPUT_BYTES / 2

    machine.succeed(
        "touch --reference=input ../time"
        " && echo edited | dd of=input bs=1 seek=20000000 conv=notrunc"
        " && touch --reference=../time input"
    )
    assert machine.succeed(CHECKSUM).stdout == machine.succeed("cksum input").stdout
