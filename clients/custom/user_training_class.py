"""Train clients with a user's class that defines `train(module, batches, start, round, rng, state)`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from fedsim.clients import gpu
from fedsim.clients.custom.client_batches import ClientBatches, QuadraticExampleSource
from fedsim.clients.custom.client_states import UnserializableStateError, deserialize_state, serialize_state
from fedsim.clients.custom.flat_vector_module import FlatVectorModule
from fedsim.clients.custom.global_state_check import forbid_shared_state_changes
from fedsim.clients.custom.kernel import (
    NO_LOOP_ADJUSTMENTS,
    BroadcastVectors,
    CustomTrainingResult,
    Job,
    LoopAdjustments,
    convert_user_metrics_to_floats,
)
from fedsim.clients.custom.random_generators import temporarily_seed_random_generators
from fedsim.clients.kernels.data_loading import ExampleSource, create_example_source
from fedsim.compression import Codec
from fedsim.core import ClientData, Layout, LocalTrainingConfig, ScenarioError, rng
from fedsim.core.contracts import Parameters
from fedsim.core.messages import BATCH_OF_ONE_ADVICE
from fedsim.core.training_method import CLIENT_ARGUMENT, SHARED_ARGUMENT, LocalTrainingResult, TrainingMethod
from fedsim.data import QuadraticData
from fedsim.data.lazy import ExampleError
from fedsim.models.modules.input_output_hooks import keeping_all_outputs
from fedsim.plugins.errors import PluginError, PluginNonFiniteError, format_error, wrap_user_error
from fedsim.plugins.randomness import rejecting_unseeded_generators, restoring_global_generators
from fedsim.plugins.reference import find_definition_file_and_line
from fedsim.plugins.training_method import find_optional_train_arguments

RANDOM_KEY_TAG = 3
"""A constant in the seed of custom training code, so that its random numbers differ from those of a Flower app."""


@dataclass(frozen=True)
class UserClassTrainingFactory:
    """A picklable description of a user's local training class, from which each worker process creates an instance.

    Attributes
    ----------
    config : the value of `client.work`.
    folder : the folder against which relative paths are resolved.
    codec : compresses the scalars, if clients send a few scalars instead of their updates.
    recorded_scalars : the scalars of an earlier run by (round, client). If given, updates are rebuilt from them without
        training.
    """

    config: TrainingMethod
    folder: str = "."
    codec: Codec | None = None
    recorded_scalars: Mapping[tuple[int, int], npt.NDArray[np.float32]] | None = None

    def open(
        self, model: FlatVectorModule, data: ClientData, work: LocalTrainingConfig, seed: int
    ) -> _UserTrainingAdapter:
        """Create an instance of the user's training class, and wrap it so that it can train this model on this data."""
        if self.config.sends_scalars and model.layout.buffers.num_writable_elements:
            text = "this method sends scalars instead of a model, so it cannot send this model's buffers"
            raise ScenarioError(f"client.work: {text}; set model.buffers: frozen")
        return _UserTrainingAdapter(
            self.config.build(self.folder, work), model, data, work, seed, self.codec, self.recorded_scalars
        )

    def describe(self) -> str:
        """Return a few words that name the user's training class in the log."""
        return f"client.work is {self.config.name}"


class _UserTrainingAdapter:
    """Wraps an instance of the user's training class: calls it for each client, and validates what it returns."""

    def __init__(
        self,
        user_object: Any,
        model: FlatVectorModule,
        data: ClientData,
        work: LocalTrainingConfig,
        seed: int,
        codec: Codec | None = None,
        recorded: Mapping[tuple[int, int], npt.NDArray[np.float32]] | None = None,
    ) -> None:
        self._codec = codec
        self._recorded = recorded
        self._user_object = user_object
        self._model = model
        self._work = work
        self._seed = seed
        self._source: ExampleSource
        if isinstance(data, QuadraticData):
            self._source = QuadraticExampleSource(data, model.device)
        else:
            self._source = create_example_source(data, model.device)
        self._location = find_definition_file_and_line(user_object.train)
        self._optional_arguments = find_optional_train_arguments(user_object.train)

    def train(self, job: Job, start: Parameters, state: bytes | None, shared: BroadcastVectors) -> CustomTrainingResult:
        """Call the user's `train` for one client, and return its validated update, metrics and new state."""
        return self.train_adjusted(job, start, state, shared, NO_LOOP_ADJUSTMENTS)

    def train_adjusted(
        self,
        job: Job,
        start: Parameters,
        state: bytes | None,
        shared: BroadcastVectors,
        adjustments: LoopAdjustments,
    ) -> CustomTrainingResult:
        """Like `train`, with the hooks' learning rate and batches."""
        client, round, draw_round = job
        batches = ClientBatches(self._source, self._work, self._seed, job, self._model, adjustments)
        self._model.load(start)
        params = start[: self._model.layout.size]
        buffers = self._model.read_buffers()
        if self._recorded is not None:
            return self._replay_update_from_saved_scalars(job, batches, params)
        client_state = None if state is None else deserialize_state(state, str(self._model.device))
        optional: dict[str, object] = {CLIENT_ARGUMENT: client} if CLIENT_ARGUMENT in self._optional_arguments else {}
        if SHARED_ARGUMENT in self._optional_arguments:
            optional[SHARED_ARGUMENT] = {name: np.array(vector, np.float32) for name, vector in shared.items()}
        with self._seed_and_check_user_code(client, draw_round):
            generator = self._make_random_generator(client, draw_round)
            # Pass a copy of `params`, which the user's code may modify.
            returned = self._user_object.train(
                self._model.module, batches, params.copy(), round, generator, client_state, **optional
            )
        result = self._convert_user_training_result(returned, batches, params, buffers)
        if returned.scalars is None:
            return result
        decoded = self._validate_and_compress_scalars(returned.scalars, client, draw_round)
        return replace(
            result,
            delta=self._rebuild_delta_from_scalars(decoded, client, draw_round, batches, params),
            scalars=decoded,
        )

    def personalize(self, client: int, round: int, model: Parameters, state: bytes) -> Parameters:
        """Return the model that the user's `personalize` builds from the global model and a client's state."""
        method = getattr(self._user_object, "personalize", None)
        if not callable(method):
            return model
        self._model.load(model)
        with self._seed_and_check_user_code(client, round):
            returned = method(self._model.module, deserialize_state(state, str(self._model.device)))
        if returned is not None and returned is not self._model.module:
            if not isinstance(returned, nn.Module):
                text = f"personalize must return a module or None, but returned a {type(returned).__name__}"
                raise PluginError(f"{find_definition_file_and_line(method)}: {text}")
            self._convert_to_delta(
                returned, model[: self._model.layout.size]
            )  # This loads the returned module's tensors.
        self._model.reject_frozen_changes(find_definition_file_and_line(method))
        return np.concatenate([self._model.read_parameters(self._model.module), self._model.read_buffers()])

    def _make_random_generator(self, client: int, round: int) -> np.random.Generator:
        return rng.create_generator(self._seed, "client work", round, client)

    @contextmanager
    def _seed_and_check_user_code(self, client: int, round: int) -> Iterator[None]:
        """Run user code in a `with` block with seeded random generators, and reject changes to global state.

        An exception in the user's code becomes a PluginError that gives the file and line.
        """
        try:
            with (
                gpu.hide_gpus_if_device_is_cpu(self._model.device),
                restoring_global_generators(),  # This also keeps a lazy dataset's thread from using them.
                temporarily_seed_random_generators(self._seed, RANDOM_KEY_TAG, round, client),
                rejecting_unseeded_generators(),
                keeping_all_outputs(),
                forbid_shared_state_changes(self._user_object, self._location),
            ):
                yield
        except (PluginError, ExampleError):
            raise
        except SystemExit as end:
            raise PluginError(format_error(end)) from end
        except Exception as error:
            raise PluginError(
                format_error(error) + self._build_batch_norm_error_hint(client, error),
                wrap_user_error("", error).details,
            ) from error

    def _build_batch_norm_error_hint(self, client: int, error: Exception) -> str:
        """Return advice to add to a training error if batch normalization failed on a last batch of one example."""
        work = self._work
        count = int(self._source.example_counts[client])
        has_batch_of_one = work.epochs is not None and not work.drop_last and count > 1 and count % work.batch_size == 1
        return (
            f"; {BATCH_OF_ONE_ADVICE}"
            if has_batch_of_one and "Expected more than 1 value per channel" in str(error)
            else ""
        )

    def _validate_and_compress_scalars(self, returned: Any, client: int, round: int) -> npt.NDArray[np.float32]:
        """Validate the few numbers that a client sends instead of an update, as in zeroth-order training.

        Return them as the server decodes them after compression.
        """
        values = _convert_to_numpy_array(returned)
        if values is None or values.ndim != 1 or not callable(getattr(self._user_object, "restore", None)):
            raise PluginError(
                f"{self._location}: returned `scalars` that fedsim cannot decode; return them as a 1-D array, and "
                "define a `restore` method that rebuilds the update from them"
            )
        sent = values.astype(np.float32)
        if not np.isfinite(sent).all():
            raise PluginNonFiniteError(
                f"{self._location}: `train` returned scalars that are not finite (NaN or infinity) in place of "
                f"an update: {sent.tolist()[:8]}"
            )
        if self._codec is None or not len(sent):
            return sent
        decoded: npt.NDArray[np.float32] = self._codec.compress(
            sent, rng.create_generator(self._seed, "uplink scalars", round, client)
        )
        return decoded

    def _rebuild_delta_from_scalars(
        self, scalars: npt.NDArray[np.float32], client: int, round: int, batches: ClientBatches, params: Parameters
    ) -> npt.NDArray[np.float32]:
        """Call the user's `restore` method, which rebuilds an update from the few numbers that a client sent."""
        with self._seed_and_check_user_code(client, round):
            # A new generator with the same key draws the same directions, so they need not be sent.
            delta = self._user_object.restore(scalars, params, batches.lr, self._make_random_generator(client, round))
        return self._model.require_finite_update(self._convert_to_delta(delta, params), self._location)

    def _replay_update_from_saved_scalars(
        self, job: Job, batches: ClientBatches, params: Parameters
    ) -> CustomTrainingResult:
        """Rebuild a client's update without training, from the numbers that an earlier run recorded for it.

        This applies to methods such as zeroth-order training, whose clients send a few scalars instead of an update.
        """
        assert self._recorded is not None, "called only when a run is replayed"
        client, round, draw_round = job
        decoded = self._recorded.get((round, client))
        if decoded is None:
            raise PluginError(
                f"cannot replay round {round}: the run's scalars.csv lacks the numbers that client {client} sent in "
                "place of its update; restore the complete file, or remove --replay-scalars to train again"
            )
        delta = self._rebuild_delta_from_scalars(decoded, client, draw_round, batches, params)
        return CustomTrainingResult(delta, self._model.read_buffers(), len(batches), batches.examples, scalars=decoded)

    def _convert_user_training_result(
        self, returned: Any, batches: ClientBatches, params: Parameters, buffers: npt.NDArray[np.float32]
    ) -> CustomTrainingResult:
        """Validate the return value of the user's `train` method, and convert it to a `CustomTrainingResult`.

        `params` and `buffers` hold the model from before training.
        """
        if not isinstance(returned, LocalTrainingResult):
            raise PluginError(
                f"{self._location}: `train` must return fedsim.LocalTrainingResult(delta or module, metrics, state), "
                f"but returned a {type(returned).__name__}"
            )
        try:
            state = None if returned.state is None else serialize_state(returned.state)
        except UnserializableStateError as error:
            raise PluginError(f"{self._location}: {error}") from error
        # With scalars this is a placeholder, which `train` replaces with the rebuilt update.
        delta = params
        if returned.scalars is None:
            delta = self._convert_to_delta(returned.delta, params)
            if not self._work.tolerates_nonfinite:
                self._model.require_finite_update(delta, self._location)
        self._model.reject_frozen_changes(self._location, _list_moved_names(returned.delta, self._model.layout))
        return CustomTrainingResult(
            delta,
            self._read_trained_model_buffers(returned.delta, delta, batches, params, buffers)
            if len(buffers)
            else buffers,
            len(batches),
            batches.examples,
            convert_user_metrics_to_floats(returned.metrics, self._location),
            state,
            reports=self._convert_reports(returned.reports),
        )

    def _convert_reports(self, reports: Any) -> dict[str, npt.NDArray[np.float64]]:
        if not isinstance(reports, Mapping):
            raise PluginError(f"{self._location}: reports should be a dict of arrays, got a {type(reports).__name__}")
        converted = {}
        for name, value in reports.items():
            try:
                converted[name] = np.array(
                    _convert_to_numpy_array(value) if isinstance(value, Tensor) else value, float
                )
            except (TypeError, ValueError) as error:
                raise PluginError(f"{self._location}: the report {name!r} should be an array of numbers") from error
            if not self._work.tolerates_nonfinite and not np.isfinite(converted[name]).all():
                raise PluginNonFiniteError(f"{self._location}: the report {name!r} holds NaN or infinity")
        return converted

    def _convert_to_delta(self, returned: Any, params: Parameters) -> npt.NDArray[np.float32]:
        """Convert what user code returned (a module, a dict of tensors or a flat array) to a flat float32 update."""
        layout = self._model.layout
        if returned is self._model.module:
            return self._model.read_parameters(returned) - params
        if isinstance(returned, nn.Module):
            named = {name: value.detach().cpu().numpy() for name, value in returned.state_dict().items()}
            return self._model.load_state_dict(named, self._location, "the returned module's") - params
        if isinstance(returned, Mapping):
            return self._flatten_named_tensors(returned, layout.names, layout.shapes)
        values = _convert_to_numpy_array(returned)
        if values is None or values.shape != (layout.size,):
            got = f"a {type(returned).__name__}" if values is None else f"shape {values.shape}"
            raise PluginError(f"{self._location}: the returned update must have shape ({layout.size},), got {got}")
        return values.astype(np.float32)

    def _read_trained_model_buffers(
        self,
        returned: Any,
        delta: npt.NDArray[np.float32],
        batches: ClientBatches,
        params: Parameters,
        before: npt.NDArray[np.float32],
    ) -> npt.NDArray[np.float32]:
        """Return the model's buffers, such as batch normalization statistics, after custom training.

        A buffer is taken from the returned update if the update contains it, and otherwise from the module.

        Raises
        ------
        PluginError : the user's code trained a different module and did not return the buffers that training changes.
        """
        current = self._model.read_buffers()
        buffer_layout = self._model.layout.buffers
        if isinstance(returned, nn.Module):
            return current
        named = [name for name in buffer_layout.names if isinstance(returned, Mapping) and name in returned]
        is_untouched = np.array_equal(current, before) and np.array_equal(
            self._model.read_parameters(self._model.module), params
        )
        if is_untouched and delta.any() and len(batches) and len(named) < len(buffer_layout.names):
            x, _ = next(iter(batches))
            if missing := [name for name in self._model.find_changing_buffers(x) if name not in named]:
                raise PluginError(
                    f"{self._location}: the returned update lacks the buffer {missing[0]}, which changes in training. "
                    "fedsim cannot read it, because your code trained a different module than it was given. Return "
                    "the trained module or the differences of its whole state_dict, or set model.buffers: frozen"
                )
        starts = np.cumsum((0, *buffer_layout.sizes))
        for index, name in enumerate(buffer_layout.names):
            if name in named:
                part = slice(starts[index], starts[index + 1])
                current[part] = before[part] + self._flatten_named_tensors(
                    returned, (name,), (buffer_layout.shapes[index],)
                )
        return current

    def _flatten_named_tensors(
        self, named: Mapping[str, Any], names: Sequence[str], shapes: Sequence[tuple[int, ...]]
    ) -> npt.NDArray[np.float32]:
        """Concatenate the named tensors of an update into one vector, checking their shapes."""
        parts = []
        for name, shape in zip(names, shapes, strict=True):
            values = _convert_to_numpy_array(named.get(name))
            if values is None or values.shape != shape:
                got = "is missing" if values is None else f"has shape {values.shape}"
                raise PluginError(f"{self._location}: in the returned update, {name} {got}; expected shape {shape}")
            parts.append(values.astype(np.float32).reshape(-1))
        return np.concatenate(parts)


def _list_moved_names(delta: Any, layout: Layout) -> list[str]:
    """Return the tensors that a named update changes, although the layout lacks them."""
    if not isinstance(delta, Mapping):
        return []
    extra = {name: _convert_to_numpy_array(delta[name]) for name in delta if name not in layout.names}
    return [name for name, values in extra.items() if values is not None and values.any()]


def _convert_to_numpy_array(value: Any) -> npt.NDArray[Any] | None:
    """Convert a numeric tensor or array to a NumPy array. Return None for any other value."""
    if isinstance(value, Tensor):
        value = value.detach().cpu()
        value = (value.float() if value.dtype == torch.bfloat16 else value).numpy()  # numpy has no bfloat16
    if isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "fiu":
        return np.asarray(value)  # The difference of two 0-d arrays is a NumPy scalar.
    return None
