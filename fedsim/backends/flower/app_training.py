"""Use a Flower ClientApp for local training, while fedsim selects the clients and aggregates their updates.

The app receives what Flower's FedAvg would send: the model's `state_dict()` as `arrays`, and a `config` with
`server-round` and `lr`. It replies with `arrays`, and with `metrics` that include `num-examples`. It may leave out
the frozen tensors. fedsim keeps each client's `Context.state` between rounds, in the process that trains the client.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from math import ceil
from pathlib import Path
from tempfile import gettempdir
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MessageType, RecordDict

from fedsim import flower_private
from fedsim.backends.flower import legacy_client
from fedsim.backends.flower.app_folder import FlowerApp
from fedsim.backends.flower.app_host import RUN_ID, ClientAppRunner
from fedsim.backends.flower_arrays import ZeroCopyFlowerArray
from fedsim.backends.grid import FIRST_NODE_ID
from fedsim.clients import gpu
from fedsim.clients.custom.flat_vector_module import FlatVectorModule
from fedsim.clients.custom.kernel import BroadcastVectors, CustomTrainingResult, Job, convert_user_metrics_to_floats
from fedsim.clients.custom.random_generators import get_generator_states, restore_generator_states
from fedsim.core import ClientData, LocalTrainingConfig
from fedsim.core.contracts import Parameters
from fedsim.core.flower_project import FlowerProject, find_learning_rate_option
from fedsim.flower_private import ProtoRecordDict, recorddict_from_proto, recorddict_to_proto
from fedsim.plugins.errors import PluginError
from fedsim.system.files import create_folder_atomically

NUM_EXAMPLES_KEY = "num-examples"


@dataclass(frozen=True)
class ClientAppTrainingSettings:
    """The settings for training clients with a Flower ClientApp.

    They include the app's source files, so that machines without a copy of the app can run it.
    """

    project: FlowerProject
    run_config: Mapping[str, Any]
    train_config: Mapping[str, Any]
    sources: Mapping[str, bytes]

    @classmethod
    def from_scenario(
        cls, project: FlowerProject, run_config: Mapping[str, Any], train_config: Mapping[str, Any]
    ) -> ClientAppTrainingSettings:
        """Build the settings for training clients with a Flower ClientApp, from a scenario.

        This reads the app's source files, and applies the scenario's `run_config` and `train_config` values.
        """
        sources = {name: path.read_bytes() for name, path in project.list_source_files().items()}
        return cls(project, {**project.options, **run_config}, train_config, sources)

    def open(
        self, model: FlatVectorModule, data: ClientData, work: LocalTrainingConfig, seed: int
    ) -> _ClientAppTrainer:
        """Import the ClientApp and return an object that trains clients with it.

        Raise ScenarioError if the import fails.
        """
        app = FlowerApp(self.locate_app_source_folder(), "", self.project.client_app, self.run_config)
        return _ClientAppTrainer(ClientAppRunner(app, seed), self, model, data.num_clients, work)

    def describe(self) -> str:
        """Return the text that names this ClientApp as the training method in the run's log."""
        return f"the ClientApp of {self.project.folder.name}"

    def locate_app_source_folder(self) -> Path:
        """Return a folder on this machine that holds the Flower app's source files.

        This is the app's original folder if it has identical files here. Otherwise it is a temporary copy.
        """
        original = self.project.folder
        # Another machine may have a different or older app at the same path.
        if all(
            (original / name).is_file() and (original / name).read_bytes() == text
            for name, text in self.sources.items()
        ):
            return original
        digest = sha256(b"\0".join(name.encode() + b"\0" + text for name, text in sorted(self.sources.items())))
        copy = Path(gettempdir(), f"fedsim-app-{digest.hexdigest()[:16]}")
        if not copy.is_dir():
            with create_folder_atomically(copy) as temporary:  # Two hosts on one machine may write it at the same time.
                for name, text in self.sources.items():
                    (temporary / name).parent.mkdir(parents=True, exist_ok=True)
                    (temporary / name).write_bytes(text)
        return copy


class _ClientAppTrainer:
    """An imported Flower ClientApp that trains one client at a time for fedsim."""

    def __init__(
        self,
        host: ClientAppRunner,
        plan: ClientAppTrainingSettings,
        model: FlatVectorModule,
        num_clients: int,
        work: LocalTrainingConfig,
    ) -> None:
        self._host = host
        self._plan = plan
        self._model = model
        self._num_clients = num_clients
        self._work = work
        self._location = str(plan.project.client_app_file or plan.project.folder)
        self._legacy = flower_private.is_legacy_client_app(host.app)
        self._rate_option = None if "lr" in plan.train_config else find_learning_rate_option(plan.run_config)

    def train(self, job: Job, start: Parameters, state: bytes | None, shared: BroadcastVectors) -> CustomTrainingResult:
        """Train one client by sending a training message to the ClientApp, and return the client's update."""
        client, round, draw_round = job
        rate = float(self._work.get_lr(round))
        config = {"lr": rate, **self._plan.train_config, "server-round": round}
        self._model.load(start)
        arrays = ArrayRecord()
        for name, values in self._model.copy_state_dict().items():
            arrays[name] = ZeroCopyFlowerArray(values)
        content = RecordDict({"arrays": arrays, "config": ConfigRecord(config)})
        if self._legacy:
            content = legacy_client.message_to_fit_arguments(content)
        message = Message(content, dst_node_id=FIRST_NODE_ID + client, message_type=MessageType.TRAIN)
        flower_private.set_message_id(message, f"{draw_round:x}-{client:x}")
        generator_states = get_generator_states()  # the random generators are global, so restore them afterward
        try:
            # The key is client + 1, as in `run_app`, where 0 is the ServerApp's.
            with gpu.hide_gpus_if_device_is_cpu(self._model.device):
                reply, new_context = self._host.handle(
                    message, self._create_flower_context(client, state, rate), (client + 1, draw_round)
                )
        finally:
            restore_generator_states(generator_states)
        if new_context is None:
            raise PluginError(self._summarize_traceback(str(reply.error.reason)))
        reply_content = reply.content
        if self._legacy:
            reply_content = legacy_client.fit_result_to_reply(reply_content, NUM_EXAMPLES_KEY, self._location)
        return self._parse_training_reply(reply_content, [*arrays], start, _serialize_client_state(new_context.state))

    def _create_flower_context(self, client: int, state: bytes | None, rate: float) -> Context:
        rates = {} if self._rate_option is None else {self._rate_option: rate}
        return Context(
            run_id=RUN_ID,
            node_id=FIRST_NODE_ID + client,
            node_config={"partition-id": client, "num-partitions": self._num_clients},
            state=RecordDict() if state is None else _deserialize_client_state(state),
            run_config={**self._plan.run_config, **rates},
        )

    def _summarize_traceback(self, reason: str) -> str:
        """Reduce a traceback to one line: the last location in the app's code, and the exception."""
        lines = reason.strip().splitlines()
        app_lines = [k for k, line in enumerate(lines) if line.strip().startswith(f'File "{self._host.folder}')]
        raised = [k for k, line in enumerate(lines) if not line.startswith(" ") and k > max(app_lines, default=0)]
        text = " ".join(" ".join(lines[raised[0] if raised else 0 :]).split())
        if not app_lines:
            return f"{self._location}: {text}"
        file, line = lines[app_lines[-1]].strip().removeprefix('File "').split('", line ')
        return f"{file}:{line.partition(',')[0]}: {text}"

    def _parse_training_reply(
        self, content: RecordDict, names: Sequence[str], start: Parameters, state: bytes
    ) -> CustomTrainingResult:
        """Validate a Flower ClientApp's reply, and convert it to the client's training result.

        `names` lists the names of the model arrays that were sent to the ClientApp.
        """
        array_records = list(content.array_records.values())
        metric_records = list(content.metric_records.values())
        if len(array_records) != 1:
            raise PluginError(
                f"{self._location}: the ClientApp must return exactly one ArrayRecord, got {len(array_records)}"
            )
        metrics = {
            name: value for record in metric_records for name, value in record.items() if not isinstance(value, list)
        }
        examples = metrics.pop(NUM_EXAMPLES_KEY, None)
        if not isinstance(examples, int | float) or not 0 <= examples < 2**63:
            raise PluginError(
                f"{self._location}: the ClientApp's metrics must include {NUM_EXAMPLES_KEY!r} >= 0, got {examples}"
            )
        arrays = {name: array.numpy() for name, array in array_records[0].items()}
        if not examples:
            # Such a reply has no weight, whatever it holds.
            self._model.load(start)
            return CustomTrainingResult(
                np.zeros(self._model.layout.size, np.float32), self._model.read_buffers(), 0, 0, state=state
            )
        # ArrayRecord(list) uses the keys "0", "1", ...; such arrays are in the order in which they were sent.
        if set(arrays) == {str(index) for index in range(len(arrays))} and set(arrays) != set(names):
            sent = self._model.list_sent_names()
            if len(arrays) == len(sent):
                names = sent
            elif len(arrays) != len(names):
                expected = f"the model's state_dict() has {len(names)}: {', '.join(names)}"
                raise PluginError(f"{self._location}: the ClientApp returned {len(arrays)} arrays, but {expected}")
            arrays = {name: arrays[str(index)] for index, name in enumerate(names)}
        trained = self._model.load_state_dict(arrays, self._location, "of the arrays in the reply,")
        delta = trained - start[: self._model.layout.size]
        if not self._work.tolerates_nonfinite:
            self._model.require_finite_update(delta, self._location)
        self._model.reject_frozen_changes(self._location)
        return CustomTrainingResult(
            delta,
            self._model.read_buffers(),
            1,
            ceil(examples),
            convert_user_metrics_to_floats(metrics, self._location),
            state,
        )


def _serialize_client_state(state: RecordDict) -> bytes:
    # Checkpoints are compared byte by byte, and protobuf does not order maps by default.
    data: bytes = recorddict_to_proto(state).SerializeToString(deterministic=True)
    return data


def _deserialize_client_state(data: bytes) -> RecordDict:
    return recorddict_from_proto(ProtoRecordDict.FromString(data))
