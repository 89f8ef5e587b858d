"""A class of the user's as local work: `train(module, batches, start, round, rng, state) -> Work`."""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from fedsim.clients import gpu
from fedsim.clients.augment import Augment
from fedsim.clients.batches import draw
from fedsim.clients.custom.generators import seeded
from fedsim.clients.custom.guard import unchanged
from fedsim.clients.custom.kernel import ForeignResult, Shared, numbers
from fedsim.clients.custom.model import Loaded
from fedsim.clients.custom.states import UnkeepableError, decode, encode
from fedsim.clients.kernels import feed
from fedsim.clients.kernels.feed import Source, fresh, source
from fedsim.compression import Codec
from fedsim.core import ClientData, LocalWork, ScenarioError, rng
from fedsim.core.client_work import SHARED, ClientWork, Work
from fedsim.core.contracts import Parameters
from fedsim.core.messages import LAST_OF_ONE
from fedsim.data import QuadraticData
from fedsim.data.lazy import ExampleError
from fedsim.plugins.errors import ForeignError, ForeignNumbersError, failed, told
from fedsim.plugins.randomness import lent, no_unseeded
from fedsim.plugins.reference import defined

PURPOSE = 3
"""Sets these keys apart from those of a Flower app's nodes and of its server."""


@dataclass(frozen=True)
class ClassWork:
    """A class with a method `train`, before it is at a host; `folder` is where its paths start.

    `codec` is how scalars travel, where clients send these. `recorded` are those that were read in a run, by (round,
    client): with them nobody trains, and deltas are made of what was recorded.
    """

    config: ClientWork
    folder: str = "."
    codec: Codec | None = None
    recorded: Mapping[tuple[int, int], npt.NDArray[np.float32]] | None = None

    def open(self, model: Loaded, data: ClientData, work: LocalWork, seed: int) -> _Ready:
        """Return the work, ready to train."""
        if self.config.restores and model.layout.buffers.size:
            text = "sends numbers in place of a model, and this model has buffers beside them"
            raise ScenarioError(f"client.work: {text}; write model.buffers: frozen")
        return _Ready(self.config.build(self.folder, work), model, data, work, seed, self.codec, self.recorded)

    def describe(self) -> str:
        """Return what trains."""
        return f"client.work is {self.config.name}"


class ClientBatches:
    """A client's batches of one round: (x, y) each, the same every time that they are gone through.

    Attributes
    ----------
    lr : the learning rate of the round, from `client.lr` and its schedule. num_examples : what the client holds.
    """

    def __init__(self, source: Source, work: LocalWork, seed: int, round: int, client: int, model: Loaded) -> None:
        ids = np.array([client], np.int64)
        self._model = model
        self.lr = work.rate(round)
        self.num_examples = int(source.counts[client])
        self._source, self._ids = source, ids
        self._augment = Augment(work.augment, seed, round) if work.augment else None
        self._drawn = draw(work, seed, round, ids, source.counts[ids])

    @property
    def examples(self) -> int:
        """Examples in all batches together."""
        return int(self._drawn.examples[0])

    def loss_at(self, params: Parameters, x: Tensor, y: Tensor) -> float:
        """Return the run's own loss, as a mean over a batch, of the model with these parameters (d,)."""
        with torch.no_grad():
            self._model.place(params)
            output = self._model.module(x)
            if isinstance(self._source, _Curved):  # y are curvatures, the output squared distances
                return float((0.5 * y * output).mean())
            assert self._model.loss is not None, "a run has a loss"
            return float(self._model.loss.mean(output, y))

    def __len__(self) -> int:
        return int(self._drawn.steps[0])

    def __iter__(self) -> Iterator[tuple[Tensor, Tensor]]:
        return feed.alone(self._source, self._ids, self._drawn, 0, self._augment)


class _Curved:
    """The examples of quadratics: x is a client's center (1, d), y its curvature (1,)."""

    def __init__(self, data: QuadraticData, device: torch.device) -> None:
        self._data, self._device = data, device
        self.black: Tensor | None = None
        self.key = id(data)
        self.counts = data.num_examples
        self.example_bytes = 4 * data.centers.shape[1]

    def rows(self, clients: npt.NDArray[np.int64], positions: npt.NDArray[np.int64]) -> tuple[Tensor, Tensor]:
        """Return the examples; see `Source.rows`."""
        x = self._data.rows(clients, positions).x
        curvature = np.broadcast_to(self._data.curvature[clients, None].astype(np.float32), positions.shape)
        return fresh(x, self._device), fresh(np.ascontiguousarray(curvature), self._device)


class _Ready:
    """A user's work at a host."""

    def __init__(
        self,
        made: Any,
        model: Loaded,
        data: ClientData,
        work: LocalWork,
        seed: int,
        codec: Codec | None = None,
        recorded: Mapping[tuple[int, int], npt.NDArray[np.float32]] | None = None,
    ) -> None:
        self._codec, self._recorded = codec, recorded
        self._made, self._model, self._work, self._seed = made, model, work, seed
        self._source: Source = (
            _Curved(data, model.device) if isinstance(data, QuadraticData) else source(data, model.device)
        )
        self._where = defined(made.train)
        self._shared = SHARED in inspect.signature(made.train).parameters

    def train(self, client: int, round: int, start: Parameters, state: bytes | None, shared: Shared) -> ForeignResult:
        """Train one client; see `ForeignWork.train`."""
        batches = ClientBatches(self._source, self._work, self._seed, round, client, self._model)
        self._model.load(start)
        params, buffers = start[: self._model.layout.size], self._model.buffers()
        if self._recorded is not None:
            return self._repeated(client, round, batches, params)
        held = None if state is None else decode(state, str(self._model.device))
        beside = (
            {SHARED: {name: np.array(vector, np.float32) for name, vector in shared.items()}} if self._shared else {}
        )
        with self._watched(client, round):
            own = self._chance(client, round)
            # `params` goes as a copy, which they may change
            found = self._made.train(self._model.module, batches, params.copy(), round, own, held, **beside)
        done = self._taken(found, batches, params, buffers)
        if found.scalars is None:
            return done
        read = self._read(found.scalars, client, round)
        return replace(done, delta=self._restored(read, client, round, batches, params), scalars=read)

    def _chance(self, client: int, round: int) -> np.random.Generator:
        return rng.stream(self._seed, "client work", round, client)

    @contextmanager
    def _watched(self, client: int, round: int) -> Iterator[None]:
        """Have the user's code repeat itself and leave the process as it was; tell what goes wrong in its own lines."""
        try:
            with (
                gpu.hidden_on_cpu(self._model.device),
                lent(),  # A lazy Dataset must not use the generators in another thread meanwhile.
                seeded(self._seed, PURPOSE, round, client),
                no_unseeded(),
                unchanged(self._made, self._where),
            ):
                yield
        except (ForeignError, ExampleError):
            raise
        except SystemExit as end:
            raise ForeignError(told(end)) from end
        except Exception as error:
            raise ForeignError(told(error) + self._cure(client, error), failed("", error).details) from error

    def _cure(self, client: int, error: Exception) -> str:
        """Return what else to say where batch normalisation, as PyTorch words it, met a last batch of one example."""
        work, count = self._work, int(self._source.counts[client])
        helps = work.epochs is not None and not work.drop_last and count > 1 and count % work.batch_size == 1
        return f"; {LAST_OF_ONE}" if helps and "Expected more than 1 value per channel" in str(error) else ""

    def _read(self, given: Any, client: int, round: int) -> npt.NDArray[np.float32]:
        """Return scalars as the server reads them."""
        values = _array(given)
        if values is None or values.ndim != 1 or not callable(getattr(self._made, "restore", None)):
            raise ForeignError(f"{self._where}: scalars are numbers (n,), for a class that also has `restore`")
        sent = values.astype(np.float32)
        if not np.isfinite(sent).all():
            raise ForeignNumbersError(f"{self._where}: returned scalars that are not finite: {sent.tolist()[:8]}")
        if self._codec is None or not len(sent):
            return sent
        read: npt.NDArray[np.float32] = self._codec.code(sent, rng.stream(self._seed, "uplink scalars", round, client))
        return read

    def _restored(
        self, scalars: npt.NDArray[np.float32], client: int, round: int, batches: ClientBatches, params: Parameters
    ) -> npt.NDArray[np.float32]:
        """Return the delta (d,) that was sent as scalars."""
        with self._watched(client, round):
            # the generator begins anew, so that directions are drawn again and need not travel
            delta = self._made.restore(scalars, params, batches.lr, self._chance(client, round))
        return self._model.finite(self._delta(delta, params), self._where)

    def _repeated(self, client: int, round: int, batches: ClientBatches, params: Parameters) -> ForeignResult:
        """Return what a client sent in a run that was recorded."""
        assert self._recorded is not None, "asked only where there is a record"
        read = self._recorded.get((round, client))
        if read is None:
            raise ForeignError(f"client {client} sent nothing in round {round}")
        delta = self._restored(read, client, round, batches, params)
        return ForeignResult(delta, self._model.buffers(), len(batches), batches.examples, scalars=read)

    def _taken(
        self, found: Any, batches: ClientBatches, params: Parameters, buffers: npt.NDArray[np.float32]
    ) -> ForeignResult:
        """Check what came back; `buffers` (b,) are those that training began with."""
        if not isinstance(found, Work):
            raise ForeignError(
                f"{self._where}: should return fedsim.Work(delta or module, metrics, state), returned a "
                f"{type(found).__name__}"
            )
        try:
            state = None if found.state is None else encode(found.state)
        except UnkeepableError as error:
            raise ForeignError(f"{self._where}: {error}") from error
        delta = (
            # a stand-in with scalars: `train` puts what was restored in its place
            params if found.scalars is not None else self._model.finite(self._delta(found.delta, params), self._where)
        )
        return ForeignResult(
            delta,
            self._buffers(found.delta, delta, batches, params, buffers) if len(buffers) else buffers,
            len(batches),
            batches.examples,
            numbers(found.metrics, self._where),
            state,
        )

    def _delta(self, given: Any, params: Parameters) -> npt.NDArray[np.float32]:
        """Return what was given as a delta (d,) float32."""
        layout = self._model.layout
        if given is self._model.module:
            return self._model.parameters(given) - params
        if isinstance(given, nn.Module):
            named = {name: value.detach().cpu().numpy() for name, value in given.state_dict().items()}
            return self._model.take(named, self._where, "of the module that is returned,") - params
        if isinstance(given, Mapping):
            return self._joined(given, layout.names, layout.shapes)
        values = _array(given)
        if values is None or values.shape != (layout.size,):
            got = f"a {type(given).__name__}" if values is None else f"shape {values.shape}"
            raise ForeignError(f"{self._where}: returned a delta of {got}, expected shape ({layout.size},)")
        return values.astype(np.float32)

    def _buffers(
        self,
        given: Any,
        delta: npt.NDArray[np.float32],
        batches: ClientBatches,
        params: Parameters,
        before: npt.NDArray[np.float32],
    ) -> npt.NDArray[np.float32]:
        """Return the buffers (b,) that training came to: those of the module, and what a delta by name says of them.

        Raises
        ------
        ForeignError : another module was trained, whose buffers have moved, and nobody says where to.
        """
        now, kept = self._model.buffers(), self._model.layout.buffers
        if isinstance(given, nn.Module):
            return now
        named = [name for name in kept.names if isinstance(given, Mapping) and name in given]
        idle = np.array_equal(now, before) and np.array_equal(self._model.parameters(self._model.module), params)
        if idle and delta.any() and len(batches) and len(named) < len(kept.names):
            x, _ = next(iter(batches))
            if lost := [name for name in self._model.moving(x) if name not in named]:
                raise ForeignError(
                    f"{self._where}: returned a delta without {lost[0]}, which moves while a model trains, and trained "
                    "another module than it was given; return that module, Work(net), or the differences of its whole "
                    "state_dict; write model.buffers: frozen where it is to stand still"
                )
        starts = np.cumsum((0, *kept.sizes))
        for place, name in enumerate(kept.names):
            if name in named:
                part = slice(starts[place], starts[place + 1])
                now[part] = before[part] + self._joined(given, (name,), (kept.shapes[place],))
        return now

    def _joined(
        self, named: Mapping[str, Any], names: Sequence[str], shapes: Sequence[tuple[int, ...]]
    ) -> npt.NDArray[np.float32]:
        """Return some tensors of a delta by name as one vector."""
        parts = []
        for name, shape in zip(names, shapes, strict=True):
            values = _array(named.get(name))
            if values is None or values.shape != shape:
                got = "is missing" if values is None else f"has shape {values.shape}"
                raise ForeignError(f"{self._where}: of the delta, {name} {got}, expected {shape}")
            parts.append(values.astype(np.float32).reshape(-1))
        return np.concatenate(parts)


def _array(value: Any) -> npt.NDArray[Any] | None:
    """Return numbers as an array, None for what holds none."""
    if isinstance(value, Tensor):
        value = value.detach().cpu()
        value = (value.float() if value.dtype == torch.bfloat16 else value).numpy()  # numpy has no bfloat16
    if isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "fiu":
        return np.asarray(value)  # a difference of arrays without an axis is a bare number
    return None
