from pathlib import Path


def first_number(path):
    return int(Path(path).read_text().split()[0])
