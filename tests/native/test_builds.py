"""Every build of the library gives the same bits, and the sanitizers find nothing.

The calls of the installed library are recorded, and `replay.c` repeats them. A call is written as its function, its
blocks of memory, and the pointers among them; the program answers with the blocks after the call.
"""

import ctypes
import hashlib
import platform
import subprocess
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
import torch

from fedsim.clients.kernels.native import build, library, structs
from fedsim.clients.kernels.native.examples import Batch, Examples
from fedsim.clients.kernels.native.network import Network, Sgd
from tests.native.networks import BRANCHED, compute_gradient, draw_lenet, draw_network, list_seeds, open_network
from tests.native.sequence_networks import draw_sequence_network

FUNCTIONS = ["forward", "backward", "differentiate", "descend", "train", "train_clients"]
WARNINGS = ["-Wall", "-Wextra", "-Wshadow", "-Wconversion", "-Werror"]
VECTORS = build.AVX2_FLAGS if platform.machine() == "x86_64" else ()
SANITIZERS = [
    "-fsanitize=address,undefined,float-cast-overflow",
    "-fno-sanitize-recover=all",
    "-DFEDSIM_SMALL_CODE",
    "-Og",
]
EMULATES_WIDE = "-DFEDSIM_EMULATES_WIDE"
"""Run the sources for AVX-512 with 16 lanes of plain C."""
ARM = ["--target=aarch64-linux-gnu", "-Wno-unused-command-line-argument"]
SEQUENCES = 2000
"""From this seed on, the networks take sequences."""
DIGESTS = {("1", 0): "078ac8ece70f1c1d", ("1", BRANCHED): "4439f429b62ad791", ("1", SEQUENCES): "bc7eef4fb190365e"}


def draw_examples(r, x, y):
    size = len(x)
    if x.ndim < 4:
        return Examples(x.numpy(), y.numpy(), r.integers(size, size=2 * size))
    mean, deviation = r.random((2, *x.shape[1:]), np.float32) + 0.5
    moves = r.integers([-4, -4, 0], [5, 5, 2], (2 * size, 2, 3))
    images, fills = r.integers(256, size=x.shape, dtype=np.uint8), r.random((2, x.shape[1]), np.float32)
    return Examples(images, y.numpy(), r.integers(size, size=2 * size), 255.0, mean, deviation, moves, fills)


def train_two_clients(network, examples, weights, sgd):
    statistics, models = network.arrays["statistics"], np.stack([weights, weights / 2])
    velocities = None if sgd.velocity is None else np.stack([sgd.velocity] * 2)
    sizes = np.array([[len(examples) // 2], [1]])
    network.load(np.zeros_like(weights), statistics)
    network.train_clients(examples, sizes, np.array([0.01]), replace(sgd, velocity=velocities), models, models.copy())
    network.load(weights, statistics)


def use_every_level(seed):
    """Return results of one network from inputs that do not depend on the processor."""
    module, x, y = draw_network(seed) if seed < SEQUENCES else draw_sequence_network(seed)
    network, _ = open_network(module, x, y)
    r, size, weights = np.random.default_rng(seed), len(x), network.arrays["weights"]
    examples = draw_examples(r, x, y)
    masks = tuple(r.integers(3, size=(size, *shape)).astype(np.float32) for _, shape, _ in network.program.dropouts)
    batch = Batch(examples, size, size, masks)
    vectors = list(r.random((3, len(weights)), np.float32))[: seed % 4]
    clipping = {"clip_norm": 0.3, "shift_decay": 0.02} if seed >= BRANCHED and seed % 3 == 0 else {}
    network.use_optimizer(Sgd(0.9, 0.01, 0.1, *vectors, **clipping))
    loss, gradient = compute_gradient(network, batch)
    network.descend(gradient, 0.01)
    sizes = [size, min(2, size)]
    loss += network.take_step(batch, 0.01) if masks else network.train(examples, size, sizes, [0.01, 0.02])
    network.backward([torch.ones_like(network.predict(batch))], gradient)
    if not network.program.batch_norms:
        network.add_clipped_gradients(batch, gradient, 0.5)
    if not masks and not clipping:
        # The first step reads another vector, and the last one leaves the update.
        statistics = network.arrays["statistics"]
        network.load(np.zeros_like(weights), statistics.copy())
        network.train(examples, size, sizes[1:], [0.01], weights)
        network.load(weights, statistics)
    if not masks and not network.program.batch_norms:
        train_two_clients(network, examples, weights, Sgd(0.9, 0.01, 0.1, *vectors, **clipping))
    evaluator, batch = open_network(module.eval(), x)
    return weights, gradient, network.arrays["statistics"], np.array(loss), evaluator.predict(batch).numpy()


@pytest.mark.slow
@pytest.mark.parametrize("first", [0, BRANCHED, SEQUENCES])
def test_other_bits_need_another_version(first):
    arrays = (array for seed in range(first, first + 40) for array in use_every_level(seed))
    digest = hashlib.sha256(b"".join(array.tobytes() for array in arrays))
    assert digest.hexdigest()[:16] == DIGESTS[library.VERSION, first]


def list_pointers(struct):
    for name, kind in struct._fields_:
        if issubclass(kind, ctypes.Structure):
            yield from list_pointers(getattr(struct, name))
        elif kind is ctypes.c_void_p and getattr(struct, name):
            yield ctypes.addressof(struct) + getattr(type(struct), name).offset, getattr(struct, name)


def record_calls(seeds):
    """Return the input of `replay.c`, and for each call the blocks that it must give, and which is scratch."""
    parts, expected, run = [], [], Network._run

    def write(*numbers):
        parts.append(np.array(numbers, np.uint64).tobytes())

    def record(network, function):
        memory, batch = network.memory, network.arrays["batch"]
        blocks = [np.frombuffer(struct, np.uint8) for struct in (network.call, memory.layers, network.parameters)]
        arrays = [*memory.blocks, *network.arrays.values(), *vars(batch.examples).values(), *batch.masks]
        arrays += network.arrays.get("clients", ())
        blocks += [array for array in arrays if isinstance(array, np.ndarray) and array.size]
        spans = [(block.ctypes.data, block.nbytes) for block in blocks]

        def locate(address):
            return next(((k, address - at) for k, (at, size) in enumerate(spans) if at <= address < at + size), ())

        write(FUNCTIONS.index(function), len(blocks))
        for block in blocks:
            write(block.nbytes)
            parts.append(block.tobytes())
        pointers = [pair for struct in (network.call, *memory.layers) for pair in list_pointers(struct)]
        pointers = [(*locate(place), *locate(target)) for place, target in pointers if locate(target)]
        write(len(pointers), *np.ravel(pointers))
        run(network, function)
        expected.append(([block.copy() for block in blocks], locate(memory.scratch.ctypes.data)[0]))

    with patch.object(Network, "_run", record):
        for seed in seeds:
            use_every_level(seed)
    return np.uint64(len(expected)).tobytes() + b"".join(parts), expected


def assert_replays(command, seeds, *, skips_scratch=False):
    """Return the name of the program's vectors. Wide ones lay out scratch memory differently."""
    for first in range(0, len(seeds), 5):
        calls, expected = record_calls(seeds[first : first + 5])
        done = subprocess.run(command, input=calls, capture_output=True)
        assert done.returncode == 0, done.stderr.decode()
        at = 0
        for blocks, scratch in expected:
            assert structs.Call.from_buffer_copy(done.stdout, at).loss == structs.Call.from_buffer(blocks[0]).loss
            for number, block in enumerate(blocks):
                if block.dtype == np.float32 and not (skips_scratch and number == scratch):
                    found = np.frombuffer(done.stdout, np.float32, block.size, at).reshape(block.shape)
                    # The padding may hold NaN, whose sign depends on the processor.
                    assert ((found.view(np.int32) == block.view(np.int32)) | (np.isnan(found) & np.isnan(block))).all()
                at += block.nbytes
    return done.stderr.decode()


def has_avx512():
    return torch.cpu._is_avx512_supported()


@pytest.fixture
def narrow_vectors():
    was_wide = library.describe_vectors() == "AVX-512"
    library.load_library().fedsim_choose_vectors(0)
    yield
    library.load_library().fedsim_choose_vectors(was_wide)


def full(*values, id, needs=()):
    return pytest.param(*values, id=id, marks=[pytest.mark.full, *map(pytest.mark.needs, needs)])


@pytest.mark.slow
@pytest.mark.usefixtures("narrow_vectors")
@pytest.mark.parametrize(
    ("compiler", "flags", "emulator", "seeds"),
    [
        pytest.param("cc", [*VECTORS, *SANITIZERS, EMULATES_WIDE], [], 8, id="sanitizers"),
        pytest.param("cc", [*build.PORTABLE_FLAGS, "-O1"], [], 5, id="portable"),
        full("gcc", [*build.PORTABLE_FLAGS, *SANITIZERS, EMULATES_WIDE], [], 120, id="portable-sanitizers"),
        full("gcc", VECTORS, [], 20, id="gcc"),
        full("clang", VECTORS, [], 60, id="clang", needs=["clang"]),
        full("clang", build.PORTABLE_FLAGS, [], 60, id="clang-portable", needs=["clang"]),
        full("aarch64-linux-gnu-gcc", ["-static"], ["qemu-aarch64"], 60, id="gcc-neon", needs=["arm-gcc", "qemu"]),
        full("clang", [*ARM, "-static"], ["qemu-aarch64"], 60, id="clang-neon", needs=["clang", "arm-gcc", "qemu"]),
    ],
)
@pytest.mark.timeout(1800)  # The longest case computes for minutes.
def test_another_build_gives_the_same_bits(compiler, flags, emulator, seeds, tmp_path):
    program = tmp_path / "replay"
    wide = () if EMULATES_WIDE in flags else build.WIDE_FLAGS if flags == build.AVX2_FLAGS else None
    command = [compiler, *build.FLAGS, *WARNINGS, *flags]
    build.compile_sources(command, program, [Path(__file__).with_name("replay.c")], wide)
    all_kinds = [*list_seeds(seeds), *range(SEQUENCES, SEQUENCES + seeds)]
    assert_replays([*emulator, program], all_kinds)
    with patch(f"{__name__}.draw_network", draw_lenet):
        assert_replays([*emulator, program], range(4))
        if wide is not None:
            assert_replays([program, "wide"], range(4), skips_scratch=True)
    if wide is not None:
        vectors = "AVX-512" if EMULATES_WIDE in flags or has_avx512() else "AVX2"
        assert assert_replays([program, "wide"], all_kinds, skips_scratch=True) == vectors
        # Few of the usual layers fill wide vectors.
        with patch("tests.native.networks.WIDTHS", (6, 16, 16, 24, 32, 48, 64)):
            assert_replays([program, "wide"], list_seeds(seeds // 4), skips_scratch=True)


@pytest.mark.slow
def test_the_sums_of_a_lane_pass_the_sanitizers(tmp_path):
    sources = [Path(__file__).with_name("lanes.c"), build.SOURCES / "sums.c"]
    flags = [*build.FLAGS, *WARNINGS, *VECTORS, *SANITIZERS]
    subprocess.run(["cc", *flags, *sources, "-o", tmp_path / "lanes"], check=True)
    subprocess.run([tmp_path / "lanes"], check=True)
