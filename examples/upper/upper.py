"""upper IN OUT: copies a file in upper case."""

import sys
from pathlib import Path

from wit.exports.wasi.cli_v0_2 import run


@run.guest
class Run:
    def run(self):
        Path(sys.argv[2]).write_text(Path(sys.argv[1]).read_text().upper())
