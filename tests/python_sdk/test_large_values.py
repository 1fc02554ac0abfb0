"""Large values are sent once, are not copied for each call, and can stay in the swarm."""

import concurrent.futures
import itertools
import os
from pathlib import Path
from typing import Any

import joblib
import numpy
import pytest

import swarm
from swarm import _blobs, _client, _node, _wire
from tests.python_sdk.support import wait_until

MB = 1_000_000


@pytest.fixture
def transfers(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The sizes of the large requests that this process sends, and of its large downloads."""
    sizes: list[int] = []
    open_request = _client.NodeClient.open
    download = _client.NodeClient.download_blob

    def record_request(*args: Any, **kwargs: Any) -> Any:
        size = sum(map(len, args[3])) if len(args) > 3 else 0
        sizes.extend([size] if size > MB / 2 else [])
        return open_request(*args, **kwargs)

    def record_download(client: Any, hash: str, size: int, holders: Any) -> Any:
        sizes.extend([size] if size > MB / 2 else [])
        return download(client, hash, size, holders)

    monkeypatch.setattr(_client.NodeClient, "open", record_request)
    monkeypatch.setattr(_client.NodeClient, "download_blob", record_download)
    return sizes


@pytest.mark.full
def test_shared_object_is_sent_once(transfers: list[int]) -> None:
    words = {number: os.urandom(250).hex() for number in range(2000)}

    def length(table: dict[int, str], key: int) -> int:
        return len(table[key])

    with swarm.Executor() as pool:
        futures = [pool.submit(length, table=words, key=key) for key in range(20)]
        runs: list[Any] = [
            [future.result() for future in futures],
            swarm.map(length, itertools.repeat(words), range(20)),
            swarm.map(lambda pair: length(*pair), ((words, key) for key in range(20))),
            joblib.Parallel(-1, backend="swarm")(
                joblib.delayed(length)(words, key) for key in range(20)
            ),
        ]
        assert [list(run) for run in runs] == [[500] * 20] * 4
        assert len(transfers) == 1

        assert list(pool.map(lambda key: len(words[key]), range(20))) == [500] * 20
        assert len(transfers) == 2


@pytest.mark.full
def test_array_is_not_sent_again_for_another_function(transfers: list[int]) -> None:
    array = numpy.random.default_rng().random(MB // 4)
    assert list(swarm.map(lambda index: array[index], [0])) == [array[0]]
    assert list(swarm.map(lambda index: -array[index], [0])) == [-array[0]]
    assert transfers == [array.nbytes]


def test_large_arrays_of_one_value_keep_their_order() -> None:
    count = _wire.BLOB_BYTES_MIN
    arrays = [numpy.full(count, number) for number in range(3)]

    def negate(arrays: list[Any]) -> tuple[list[int], list[Any]]:
        return [int(array[0]) for array in arrays], [-array for array in arrays]

    [(received, negated)] = swarm.map(negate, [arrays])
    assert received == [0, 1, 2]
    assert [array[0] for array in negated] == [0, -1, -2]


def test_large_arrays_that_differ_in_one_byte_are_not_confused() -> None:
    arrays = numpy.zeros((3, _wire.BLOB_BYTES_MIN), numpy.uint8)
    for number, array in enumerate(arrays):
        array[12_345] = number
    assert list(swarm.map(numpy.sum, list(arrays))) == [0, 1, 2]


def test_shared_array_is_mapped_instead_of_read() -> None:
    def look(array: Any, index: int) -> tuple[float, int]:
        bytes_read = int(Path("/proc/self/io").read_text().split()[1])
        return array[index], bytes_read

    array = numpy.random.default_rng(1).random(10 * MB // 8)
    job = swarm.map(look, itertools.repeat(array), range(40), chunksize=40)
    values, bytes_read = zip(*job, strict=True)
    assert list(values) == list(array[:40])
    assert max(bytes_read) - min(bytes_read) < array.nbytes


@pytest.mark.parametrize("size", [10, 1000, _wire.BLOB_BYTES_MIN // 8, 200_000])
@pytest.mark.variants_in_full
def test_arrays_keep_their_layout_in_both_directions(size: int) -> None:
    table = numpy.arange(2.0 * size).reshape(-1, 2)
    arrays = [table, table.T, table[:, 1], table.astype("datetime64[s]")]
    for array, copy in zip(arrays, swarm.map(lambda it: it, arrays), strict=True):
        assert numpy.array_equal(array, copy)
        assert copy.flags.writeable
        assert numpy.isfortran(copy) == numpy.isfortran(array)


@pytest.mark.parametrize("size", [1, 2000, 20_000])
@pytest.mark.variants_in_full
def test_objects_keep_their_identity(size: int) -> None:
    graph = [[number] for number in range(size)]
    zeros = numpy.zeros(10 * size)

    def is_separate(one: Any, other: Any) -> bool:
        one += 1
        return not other.any()

    with swarm.Executor() as pool:
        futures = [
            pool.submit(lambda one, other: one is other, graph, graph),
            pool.submit(lambda nodes, node: nodes[0] is node, graph, graph[0]),
            pool.submit(lambda node: graph[0] is node, graph[0]),
            pool.submit(is_separate, zeros, zeros.copy()),
        ]
    assert [future.result() for future in futures] == [True] * 4


def test_intermediates_do_not_pass_through_the_caller(transfers: list[int]) -> None:
    def noise(seed: int) -> Any:
        return numpy.random.default_rng(seed).random(MB // 4)

    with swarm.Executor() as pool:
        parts = [pool.submit(noise, seed) for seed in range(3)]
        total = pool.submit(sum, parts)
        mean = pool.submit(numpy.mean, a=total)
        assert mean.result() == numpy.mean(sum(map(noise, range(3))))
        assert list(swarm.map(len, parts)) == [MB // 4] * 3
    assert not transfers
    assert total.result() is total.result()
    assert transfers == [2 * MB]


def test_failure_and_cancellation_propagate_through_futures() -> None:
    with swarm.Executor() as pool:
        first = last = pool.submit(divmod, 1, 0)
        for _ in range(2000):
            last = pool.submit(tuple, last)
        assert last.exception() is first.exception()

    pool = swarm.Executor()
    waiting = pool.submit(abs, pool.submit(os.system, "sleep 3600"))
    dependent = pool.submit(abs, waiting)
    assert waiting.cancel()
    assert isinstance(dependent.exception(), swarm.CallCancelledError)
    assert concurrent.futures.wait([waiting], timeout=0).done
    pool.cancel()


def test_copies_move_to_the_node_when_memory_is_short(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(_blobs, "RESIDENT_BYTES_MAX", MB)
    pool = _blobs.BlobPool(_node.connect().client)
    contents = [os.urandom(MB // 5) for _ in range(20)]
    blobs = list(map(pool.capture, contents))

    assert (
        sum(blob.content is not None for blob in blobs) <= _blobs.RESIDENT_BLOBS_MIN + 1
    )
    pool.upload(blobs)
    assert blobs[0].hash
    assert (
        _node.connect().client.download_blob(blobs[0].hash, MB // 5, []) == contents[0]
    )


def test_job_is_reported_as_delivered_once_its_results_are_dropped() -> None:
    client = _node.connect().client

    def is_delivered(job_id: str) -> bool:
        return bool(client.get(f"/v1/jobs/{job_id}/data")["delivered"])

    detached = swarm.map(abs, [1], detach=True)
    large = swarm.map(bytes, [MB])
    assert (list(detached), list(large)) == ([1], [bytes(MB)])
    small = swarm.map(abs, [1])
    wait_until(lambda: is_delivered(small.id))
    assert not is_delivered(large.id)

    large_id = large.id
    del large
    wait_until(lambda: is_delivered(large_id))
    assert not is_delivered(detached.id)
