"""Executes cells of source code in `__main__`, as the kernel of a notebook does.

Reads one JSON string per line, and answers each with what the cell printed and the traceback of
its exception, if any.
"""

import contextlib
import io
import json
import os
import sys
import traceback
import types


def main() -> None:
    """Execute cells until standard input ends."""
    # Child processes must not inherit the harness's pipes.
    cells, replies = os.fdopen(os.dup(0)), os.fdopen(os.dup(1), "w")
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)
    notebook = sys.modules["__main__"] = types.ModuleType("__main__")
    for line in cells:
        output, error = io.StringIO(), None
        try:
            with contextlib.redirect_stdout(output):
                exec(compile(json.loads(line), "<cell>", "exec"), vars(notebook))
        except Exception:
            error = traceback.format_exc()
        print(
            json.dumps({"output": output.getvalue(), "error": error}),
            file=replies,
            flush=True,
        )


main()
