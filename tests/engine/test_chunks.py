"""A Ray host's result arrives whole, in bounded chunks."""

import weakref

import numpy as np
import pytest

from fedsim.backends.ray import chunks


@pytest.mark.parametrize("chunk_bytes", [1, 64, 1000, 10**6])
def test_result_arrives_whole_with_few_bytes_in_flight(chunk_bytes, monkeypatch):
    monkeypatch.setattr(chunks, "CHUNK_BYTES", chunk_bytes)
    matrix = np.random.default_rng(0).random((30, 7))
    result = [matrix, np.zeros((0, 3)), matrix.T, matrix[:, ::2], np.arange(3, dtype=np.int8), b"x" * 2000, np.zeros(0)]
    source, in_flight = chunks.ChunkSource(), {}

    def request(start, stop):
        in_flight[start] = source.read(start, stop)
        assert sum(map(len, in_flight.values())) <= chunks.CHUNKS_IN_FLIGHT * chunk_bytes
        return start

    offered = source.offer(result)
    assert len(offered.first) <= chunk_bytes
    np.testing.assert_equal(offered.fetch(request, in_flight.pop), result)


def test_host_frees_a_result_after_its_last_chunk():
    source, total = chunks.ChunkSource(), np.ones(10**6)
    alive, offered = weakref.ref(total), source.offer(total)
    del total
    assert alive() is not None
    offered.fetch(source.read, np.copy)
    assert alive() is None
