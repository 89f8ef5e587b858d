"""`NumpyLikeGpuArray` gives the values and dtypes that NumPy gives, without downloading its operands."""

from copy import deepcopy

import numpy as np
import pytest

from fedsim.clients import device_arrays, storage_formats
from fedsim.clients.device_arrays import NumpyLikeGpuArray, TrainingDevice
from fedsim.clients.gpu import get_gpu_memory_bytes
from fedsim.clients.memory import Memory
from fedsim.clients.update_random_projection import MAX_UNPROJECTED_SIZE, RandomProjection
from fedsim.privacy.clipping import clip_update_norms
from tests.gpu import simulated_cuda

ROWS = np.random.default_rng(0).standard_normal((4, 50)).astype(np.float32)
MASK = np.array([True, False, True, False])
WEIGHTS = np.array([0.5, -2.0, 1e-3, 7.0])


def assigned(rows):
    rows[MASK] = 1.5
    rows[np.array([3, 1])] = ROWS[:2]
    rows[np.int64(0), 2:4] += 1
    rows *= WEIGHTS[:, None]  # NumPy multiplies in float64 and rounds the result.
    return rows


def clipped(rows):
    rows[1], rows[2, 0], rows[3] = 0.0, np.inf, ROWS[3] / 100
    clip_update_norms(rows, 1.0)
    return rows


EXPRESSIONS = {
    "python numbers adapt": lambda rows: 2 - 0.1 * rows / 3,
    "numpy numbers promote": lambda rows: np.float64(0.1) * rows,
    "host operands": lambda rows: ROWS[0] - rows * WEIGHTS[:, None],
    "where": lambda rows: np.where(MASK[:, None], -rows, 0.0) + np.where(rows < 0, ROWS[0], rows),
    "comparisons": lambda rows: ~np.isfinite(rows) | (rows >= 0.5),
    "indexing": lambda rows: rows[MASK][[1, 0], 1:][None],
    "empty index": lambda rows: rows[np.zeros(0, np.int64)],
    "assignment": assigned,
    "joining": lambda rows: np.concatenate([np.stack([rows[0], ROWS[1]]), np.broadcast_to(rows[2], (2, 50))], axis=1),
    "weighted sum": lambda rows: np.einsum("i,ij->j", WEIGHTS, rows),
    "dot products": lambda rows: np.einsum("ij,ij->i", rows, ROWS[::-1], dtype=np.float64),
    "clipping": clipped,
}


@pytest.mark.parametrize("name", EXPRESSIONS)
def test_an_expression_stays_on_the_device_and_equals_numpy(name, monkeypatch):
    monkeypatch.setattr(device_arrays, "FLOAT64_CHUNK_BYTES", 8 * 4 * 16)  # The reductions take four parts.
    expected = EXPRESSIONS[name](ROWS.copy())
    with monkeypatch.context() as patch:
        patch.setattr(NumpyLikeGpuArray, "__array__", lambda *_, **__: pytest.fail("an operand was downloaded"))
        found = EXPRESSIONS[name](TrainingDevice("cuda").move_array(ROWS))
    assert isinstance(found, NumpyLikeGpuArray)
    assert found.dtype == expected.dtype
    np.testing.assert_allclose(np.asarray(found), expected, rtol=1e-6 if expected.dtype == np.float32 else 1e-12)


def test_other_functions_run_on_the_cpu_and_no_write_is_lost():
    rows = TrainingDevice("cuda").move_array(ROWS)
    assert np.array_equal(np.median(rows, axis=0), np.median(ROWS, axis=0))
    assert rows.mean() == ROWS.mean()
    host = ROWS.copy()
    host += rows
    assert np.array_equal(host, ROWS + ROWS)
    np.tanh(rows, out=rows)
    assert np.array_equal(np.asarray(rows), np.tanh(ROWS))
    with pytest.raises(ValueError, match="read-only"):
        rows.sort()
    assert type(deepcopy({"rows": rows})["rows"]) is np.ndarray


@pytest.mark.parametrize("dtype", ["bfloat16", "int8"])
def test_storage_formats_give_the_same_results_as_on_the_cpu(dtype):
    number_format, clients = storage_formats.ClientVectorStorageFormat(dtype, 50, 3, "delta"), np.array([0, 5, 6, 900])
    rows = ROWS * np.array([[1], [0], [1e-20], [1e20]], np.float32)
    stored = number_format.encode(TrainingDevice("cuda").move_array(rows), clients, 2)
    expected = number_format.encode(rows, clients, 2)
    assert isinstance(stored, NumpyLikeGpuArray)
    assert np.array_equal(np.asarray(stored), expected)
    assert np.array_equal(np.asarray(number_format.decode(stored)), number_format.decode(expected))


def test_the_sketch_equals_that_of_the_cpu():
    gpu, sketch = TrainingDevice("cuda"), RandomProjection(1, MAX_UNPROJECTED_SIZE + 1)
    rows = np.random.default_rng(1).standard_normal((2, MAX_UNPROJECTED_SIZE + 1)).astype(np.float32)
    np.testing.assert_allclose(sketch.to_device(gpu).apply(gpu.move_array(rows)), sketch.apply(rows), atol=1e-12)


def test_a_cached_upload_follows_the_values_and_not_the_object():
    gpu, values = TrainingDevice("cuda"), np.zeros(3, np.float32)
    first = gpu.move_array_or_reuse_copy("model", values)
    assert gpu.move_array_or_reuse_copy("model", values.copy()) is first
    values[1] = -0.0
    assert np.signbit(np.asarray(gpu.move_array_or_reuse_copy("model", values))).tolist() == [False, True, False]
    assert not np.signbit(np.asarray(first)).any()


@pytest.mark.simulated
@pytest.mark.parametrize("tier", ["ram", "disk"])
def test_stored_rows_fill_half_of_the_gpu_and_then_spill(tier, tmp_path, monkeypatch):
    monkeypatch.setattr("fedsim.clients.memory.BLOCK_ROWS", 2)
    gpu, size, clients = TrainingDevice("cuda"), 10_000, np.arange(7)
    rows = np.random.default_rng(2).standard_normal((7, size)).astype(np.float32)
    path, block = tmp_path / "rows" if tier == "disk" else None, 2 * 4 * size
    memory, uploaded = Memory(size, path=path, device=gpu), gpu.move_array(rows)
    half = get_gpu_memory_bytes() // 2
    with simulated_cuda.memory(half + 2 * block + block // 2):
        memory.begin_round(1)
        memory.write(clients, uploaded)
    assert (memory.gpu_nbytes, memory.nbytes) == (2 * block, 4 * block)
    assert path is None or path.stat().st_size == 2 * block
    memory.save(tmp_path, "node")
    restored = Memory(size, device=gpu)
    restored.load(tmp_path, "node", 1)
    for one in (memory, restored):
        for wanted in (clients, clients[-2:]):
            _, found = one.read(wanted)
            assert isinstance(found, NumpyLikeGpuArray)
            assert np.array_equal(np.asarray(found), rows[wanted])
