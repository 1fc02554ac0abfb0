import importlib.metadata
from typing import Any

import dask.bag
import partd
import pytest

import swarm


def word_counts(shuffle: str) -> dict[str, int]:
    bags: Any = dask.bag
    words = bags.from_sequence(["apple", "pear"] * 50, npartitions=2)
    counts = words.groupby(lambda word: word, shuffle=shuffle).map(
        lambda group: (group[0], len(group[1]))
    )
    with swarm.Executor() as pool:
        return dict(counts.compute(scheduler=pool))


@pytest.mark.full
def test_disk_shuffle_is_rejected() -> None:
    with pytest.raises(TypeError, match='shuffle="tasks"'):
        word_counts("disk")


@pytest.mark.full
def test_metadata_is_found_through_the_backport_that_dask_imports() -> None:
    def version() -> str:
        import dask  # noqa: F401

        return importlib.metadata.version("dask")

    with swarm.Executor() as pool:
        assert pool.submit(version).result() == version()


@pytest.mark.full
def test_task_shuffle_keeps_all_rows() -> None:
    assert word_counts("tasks") == {"apple": 50, "pear": 50}


def test_nested_or_captured_partd_store_is_rejected() -> None:
    store = partd.Buffer(partd.Dict(), partd.File())
    for value in ({"nested": [store]}, lambda: store):
        with pytest.raises(TypeError, match="partd"):
            swarm.map(id, [value])
