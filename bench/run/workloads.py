"""The workloads and their targets. Each creates its inputs and verifies its results."""

import argparse
import dataclasses
import random
import shutil
import subprocess
from collections.abc import Callable

from systems import SYSTEM_PATH, BenchmarkError, Measurement, System

MEMORY_MB_MAX = 300
FILES_PER_DIRECTORY = 500


@dataclasses.dataclass(frozen=True)
class Row:
    """A figure and its target, which is a multiple of GNU parallel's if it is relative."""

    label: str
    unit: str
    limit: float
    is_relative: bool = False


Figures = dict[Row, float]
Workload = Callable[[System, argparse.Namespace], Figures]


def gzip_small_files(system: System, options: argparse.Namespace) -> Figures:
    """Compress distinct files of about 4 kB, where the overhead per task dominates."""
    generator = random.Random(0)
    names = [f"{number:05}.txt" for number in range(options.small_files)]
    for name in names:
        (system.directory / name).write_text(generator.randbytes(2000).hex("\n", 32))
    measurement = system.run("gzip", names)
    _expect_files(system, "*.gz", len(names))
    row = Row(f"gzip {len(names):,} files, CPU time", "s", 0.6, is_relative=True)
    return {row: measurement.cpu_seconds}


def resize_photos(system: System, options: argparse.Namespace) -> Figures:
    """Resize JPEG files of 12 megapixels, where the tasks themselves dominate."""
    original = system.home / "original.jpg"
    # Noise on a gradient compresses to a few megabytes, as a photo does.
    picture = (
        "-size 4000x3000 -seed 1 gradient:navy-orange -attenuate 0.4 +noise Gaussian"
    )
    command = ["convert", *picture.split(), "-quality", "88", str(original)]
    subprocess.run(command, check=True, env={"PATH": SYSTEM_PATH})
    names = [f"{number:04}.jpg" for number in range(options.photos)]
    for name in names:
        shutil.copyfile(original, system.directory / name)
        # Decoders ignore trailing bytes, which keep the node from storing just one copy.
        with (system.directory / name).open("a") as photo:
            photo.write(name)
    (system.directory / "small").mkdir()
    measurement = system.run("convert {} -resize 25% small/{}", names)
    _expect_files(system, "small/*.jpg", len(names))
    row = Row(f"resize {len(names):,} photos, wall time", "s", 1.05, is_relative=True)
    return {row: measurement.wall_seconds}


def start_among_unrelated_files(system: System, options: argparse.Namespace) -> Figures:
    """Time the start of a task in a directory whose subdirectories hold many files."""
    for number in range(options.unrelated_files):
        directory = system.directory / f"{number // FILES_PER_DIRECTORY:04}"
        directory.mkdir(exist_ok=True)
        (directory / f"{number}.txt").write_text(f"{number}\n")
    measurement = system.run("date +%s.%N; true", ["item"])
    row = Row(f"first task among {options.unrelated_files:,} files", "s", 2)
    return {row: float(measurement.stdout_start) - measurement.started}


def print_large_output(system: System, options: argparse.Namespace) -> Figures:
    """Print incompressible bytes from one task."""
    size = options.stdout_mb * 10**6
    measurement = system.run("head -c {} /dev/urandom", [str(size)])
    if measurement.stdout_bytes != size:
        raise BenchmarkError(f"{measurement.stdout_bytes} of {size} bytes arrived")
    return _memory_figures(f"{options.stdout_mb:,} MB of output", measurement)


def write_many_files(system: System, options: argparse.Namespace) -> Figures:
    """Create many small files from one task."""
    count = options.output_files
    measurement = system.run("seq {} | split -l 1 -a 6 - piece_", [str(count)])
    _expect_files(system, "piece_*", count)
    return _memory_figures(f"{count:,} output files", measurement)


def _memory_figures(label: str, measurement: Measurement) -> Figures:
    peaks = {"client": measurement.client_peak_mb, "node": measurement.node_peak_mb}
    return {
        Row(f"{label}, peak RSS of {process}", "MB", MEMORY_MB_MAX): peak
        for process, peak in peaks.items()
        if peak is not None
    }


def _expect_files(system: System, pattern: str, count: int) -> None:
    found = sum(1 for _ in system.directory.glob(pattern))
    if found != count:
        raise BenchmarkError(f"{found} of {count} files `{pattern}` arrived")


WORKLOADS: dict[str, Workload] = {
    "gzip": gzip_small_files,
    "photos": resize_photos,
    "start": start_among_unrelated_files,
    "stdout": print_large_output,
    "files": write_many_files,
}
