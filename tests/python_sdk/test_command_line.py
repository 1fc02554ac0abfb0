"""`swarm attach`, `get` and `logs` work for the jobs of Python calls."""

import subprocess
from pathlib import Path

import pytest

import swarm
from swarm import _command


def test_commands_receive_the_output_and_files_of_calls(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write(name: str) -> None:
        print(name)
        Path(f"{name}.txt").write_text(name)

    def run(*arguments: str) -> list[str]:
        command = [_command.find_binary(), *arguments]
        return sorted(subprocess.check_output(command, text=True, cwd=tmp_path).split())

    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    job = swarm.map(write, ["a", "b"], detach=True)

    assert run("attach", job.id, "--to", "attached") == ["a", "b"]
    assert run("logs", job.id) == ["a", "b"]
    assert run("get", job.id, "got") == ["got"]
    for directory in ("attached", "got"):
        files = {it.name: it.read_text() for it in (tmp_path / directory).iterdir()}
        assert files == {"a.txt": "a", "b.txt": "b"}
    assert list(job) == [None, None]
