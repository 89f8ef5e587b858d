"""Save a deployment after each round, and continue it.

    deployment.json                       the format, the run's id and the settings
    checkpoints/state.npz                 the server's state, the roster and each round's cohort
    checkpoints/update-CLIENT-ROUND.npz   a stored update
    checkpoints/model-CLIENT-ROUND.npz    in gossip, the model of a client that has trained
    graph.csv                             in gossip, the edges of a graph file, between positions

A round is finished once state.npz is replaced. Its updates and metrics are written before that, and the updates that
it supersedes are removed afterward. params.npz and schedule.npz are derived from the state.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass, replace
from hashlib import sha256
from pathlib import Path
from typing import Any, Protocol
from zipfile import BadZipFile

import numpy as np
import numpy.typing as npt
from safetensors import SafetensorError
from safetensors.numpy import load as from_safetensors
from safetensors.numpy import save as to_safetensors

from fedsim.core import Population, ScenarioError
from fedsim.core.addresses import hide_address_password
from fedsim.core.config.input_files import iterate_input_files, resolve_path
from fedsim.core.contracts import Ids, Parameters
from fedsim.core.errors import NoCheckpointError
from fedsim.core.file_formats import KEY, VersionedFormat
from fedsim.core.run_files import CHECKPOINT_FOLDER, DEPLOYMENT_FILE, INITIAL_MODEL_FILE, PARAMS_FILE, REPLAY_FILE
from fedsim.core.state_serialization import Arrays, pack_state, restore_state
from fedsim.flower.flat_model import FlatModel
from fedsim.flower.migrations import CURRENT_INTEGERS, migrate_model
from fedsim.flower.roster import Roster
from fedsim.flower.sampling import Sampler
from fedsim.graphs.listed_edges import ListedEdges
from fedsim.metrics import new_run_id
from fedsim.participation.schedules.file import SCHEDULE_FORMAT, write_npz_atomically
from fedsim.participation.simulator import pack_cohort_bits
from fedsim.run_folder.metadata import METADATA_ERRORS
from fedsim.run_folder.migrations.checkpoints import rename_fields
from fedsim.run_folder.previous_run import describe_scenario_differences
from fedsim.run_folder.writer import RunFolder
from fedsim.scenario import Scenario, find_parent_container, scenario_hash, to_mapping
from fedsim.scenario.plugins import find_plugins
from fedsim.scenario.serialization import map_addresses
from fedsim.server.base import ServerState
from fedsim.system.files import atomic_write, check_path_is_valid, remove_temporary_files, reporting_disk_errors
from fedsim.system.owned_files import place_outputs

DEPLOYMENT_FORMAT = VersionedFormat("deployment")
SETTINGS_FILE = DEPLOYMENT_FILE
SCHEDULE_FILE = "schedule.npz"
GRAPH_FILE = "graph.csv"
KEPT = "#kept."
AVERAGE = "#average"
AVAILABLE = "#available"
SIZES = "#sizes"


@dataclass(frozen=True)
class Saving:
    """Where a deployment is saved. `scenario` holds its rule, sampling, seed and sinks, with placeholder data."""

    out: str | Path
    scenario: Scenario


class ClientFiles(Protocol):
    """What the server keeps for each client. It changes only in the rounds in which the client takes part."""

    file_prefix: str

    def __contains__(self, client: int) -> bool: ...

    def export(self, client: int) -> Arrays: ...

    def restore(self, client: int, arrays: Arrays) -> None: ...


def lock_folder(out: str | Path) -> RunFolder:
    """Lock a folder that is new, empty or holds a deployment."""
    path = check_path_is_valid(resolve_path(out), "out").absolute()
    if path.exists() and not path.is_dir():
        raise ScenarioError(f"out: {path} is a file; name a folder")
    # A server that was killed at its start leaves only hidden files.
    if not (path / SETTINGS_FILE).exists() and any(path.glob("[!.]*")):
        raise ScenarioError(f"out: {path} is not empty and holds no deployment; choose another folder")
    with reporting_disk_errors(path):
        path.mkdir(parents=True, exist_ok=True)
    return RunFolder(path)


class Deployment:
    """A deployment's locked folder. `app` has further settings that must not change when it continues.

    `average` is the array in which the strategy keeps its average model, if any. `load` fills it, and `save` saves it.
    """

    def __init__(
        self,
        folder: RunFolder,
        scenario: Scenario,
        population: Population,
        model: FlatModel,
        app: Mapping[str, Any],
        average: Parameters | None = None,
    ) -> None:
        self.path = folder.path
        self.scenario = scenario
        self.population = population
        self.average = average
        self.last_seen = np.zeros(population.num_clients, np.int64)
        self.folder = folder
        self._model = model
        self._replay_options: dict[str, Any] = {}
        self._cohorts = np.zeros((0, (population.num_clients + 7) // 8), np.uint8)
        self._state_file = self.path / CHECKPOINT_FOLDER / "state.npz"
        self._owns_replay = True
        self._has_new_rounds = True
        app = {
            **app,
            "num_clients": population.num_clients,
            "num_examples": population.num_examples.tolist(),
            "model": {
                name: f"array {index}, {model.dtypes[name]} {shape}"
                for index, (name, shape) in enumerate(model.shapes.items())
            },
        }
        sections = to_mapping(scenario)
        settings: dict[str, Any] = {
            KEY: DEPLOYMENT_FORMAT.version,
            "run": new_run_id(),
            "hash": scenario_hash(scenario),
            "scenario": {key: sections[key] for key in ("seed", "strategy", "participation")},
            "app": app,
        }
        if scenario.server.average_rounds is not None:
            settings["scenario"]["server"] = {"average_rounds": scenario.server.average_rounds}
        self.settings: dict[str, Any] = json.loads(json.dumps(settings, default=repr))
        if (self.path / SETTINGS_FILE).exists():
            self._check_settings()

    @property
    def rounds(self) -> int:
        """The number of finished rounds."""
        return len(self._cohorts)

    @property
    def schedule_hash(self) -> str:
        """The hash of the cohorts so far, as a simulation of them reports it."""
        return sha256(self._pack_cohorts().tobytes()).hexdigest()

    def _check_settings(self) -> None:
        file = self.path / SETTINGS_FILE
        with _reading(file):
            saved = DEPLOYMENT_FORMAT.upgrade(json.loads(file.read_bytes()), file)
            self.settings["run"] = saved["run"]
            lines = list(describe_scenario_differences(saved["app"], self.settings["app"]))
            # The hash ignores keys that a later release adds, and covers the content of plugins.
            if saved["hash"] != self.settings["hash"]:
                lines += describe_scenario_differences(saved["scenario"], self.settings["scenario"])
                lines = lines or ["strategy, participation: a plugin or an input file has changed"]
        if lines:
            advice = "holds a deployment with other settings or another model; restore them, or choose another folder"
            raise ScenarioError("\n".join([f"out: {self.path} {advice}", *lines]))

    @property
    def is_new(self) -> bool:
        """Whether the folder has no finished round."""
        return not self._state_file.exists() and not (self.path / SCHEDULE_FILE).exists()

    def begin(self, initial: Arrays) -> None:
        """Write the settings and the initial model."""
        settings = map_addresses(self.settings, hide_address_password)
        atomic_write(self.path / SETTINGS_FILE, json.dumps(settings, indent=1).encode())
        atomic_write(self.path / INITIAL_MODEL_FILE, to_safetensors(initial))

    def save_graph(self, edges: ListedEdges) -> None:
        """Give the replay a graph file's edges by position, because its data do not know the nodes' identities."""
        atomic_write(self.path / GRAPH_FILE, edges.to_csv().encode())
        topology = {"kind": "edges", "path": GRAPH_FILE, "client_ids": "positions"}
        self._replay_options["topology"] = {**topology, "round_s": 1} if edges.is_timed else topology

    def load_initial(self, restore: Callable[[Arrays], None]) -> None:
        """Pass the arrays of `begin` to `restore`."""
        with _reading(self.path / INITIAL_MODEL_FILE):
            restore(from_safetensors((self.path / INITIAL_MODEL_FILE).read_bytes()))

    def read_saved(self, name: str) -> Any:
        """Return an array of the saved state, or None if there is none."""
        if self.is_new:
            return None
        with _reading(self._state_file), self._state_file.open("rb") as stream, np.load(stream) as archive:
            return archive[name]

    def set_population(self, population: Population) -> None:
        """Follow the clients that have arrived, and the sizes that they have reported."""
        self.population = population
        self.last_seen = np.pad(self.last_seen, (0, population.num_clients - len(self.last_seen)))

    def load(self, initial: ServerState, roster: Roster, sampler: Sampler, stored: ClientFiles) -> ServerState:
        """Return the state after the last finished round, and fill `roster`, `sampler` and `stored`."""
        if self.is_new:
            return initial
        with _reading(self._state_file):
            arrays = rename_fields(_read_arrays(self._state_file))
            state = restore_state(initial, arrays, [plugin.module for plugin in find_plugins(self.scenario).values()])
            self._model.kept = {key.removeprefix(KEPT): arrays[key] for key in arrays if key.startswith(KEPT)}
            state = replace(state, params=migrate_model(self._model, state.params, arrays))
            if self.average is not None:
                self.average[:] = arrays[AVERAGE]
            self._restore_clients(arrays, roster, sampler)
            self.last_seen = arrays["#last_seen"]
            files = {client: self._get_client_file(stored, client) for client in arrays["#stored"].tolist()}
        for client, file in files.items():
            with _reading(file):
                stored.restore(client, _read_arrays(file))
        remove_temporary_files(self.path)
        remove_temporary_files(self._state_file.parent)
        self._publish(state, stored)
        self.publish_schedule(roster)
        return state

    def save(self, cohort: Ids, state: ServerState, roster: Roster, sampler: Sampler, stored: ClientFiles) -> None:
        """Finish a round."""
        self.folder.check_lock_held()
        self.last_seen[cohort] = self.rounds + 1
        owners = self._list_owners(stored)
        for client in set(owners) & set(cohort.tolist()):
            write_npz_atomically(self._get_client_file(stored, client), stored.export(client))
        progress = {
            **self._pack_clients(cohort, roster, sampler),
            SIZES: self.population.num_examples,
            "#last_seen": self.last_seen,
            "#stored": np.array(owners, np.int64),
            CURRENT_INTEGERS: np.array(True),
            **{KEPT + name: values for name, values in self._model.kept.items()},
        }
        if self.average is not None:
            progress[AVERAGE] = self.average
        write_npz_atomically(self._state_file, {**pack_state(state), **progress})
        self._keep_cohorts(progress)
        self._publish(state, stored)
        self._has_new_rounds = True
        if self._is_schedule_cheap():
            self.publish_schedule(roster)

    def _pack_clients(self, cohort: Ids, roster: Roster, sampler: Sampler) -> Arrays:
        arrays: Arrays = {
            "#roster": np.frombuffer(json.dumps(roster.to_json()).encode(), np.uint8),
            "#cohorts": np.vstack([self._cohorts, pack_cohort_bits(cohort, self.population.num_clients)]),
        }
        if sampler.selects:
            arrays[AVAILABLE] = np.array(sampler.history)
        return arrays

    def _restore_clients(self, arrays: Arrays, roster: Roster, sampler: Sampler) -> None:
        roster.restore(json.loads(arrays["#roster"].tobytes()))
        self._keep_cohorts(arrays)
        if sampler.selects:
            sampler.restore(arrays.get(AVAILABLE, self._cohorts))

    def _keep_cohorts(self, arrays: Arrays) -> None:
        self._cohorts = arrays["#cohorts"]

    def _pack_cohorts(self) -> npt.NDArray[np.uint8]:
        return self._cohorts

    def _is_schedule_cheap(self) -> bool:
        return True

    def _describe_schedule(self, roster: Roster) -> dict[str, Any]:
        return {
            "matrix": self._cohorts,
            "clients": self.population.num_clients,
            "hash": self.schedule_hash,
            "weights": self.population.weights,
            "identities": [owner or "" for owner in roster.owners],
        }

    def _list_owners(self, stored: ClientFiles) -> list[int]:
        return [client for client in np.flatnonzero(self.last_seen).tolist() if client in stored]

    def _get_client_file(self, stored: ClientFiles, client: int) -> Path:
        return self._state_file.with_name(f"{stored.file_prefix}-{client}-{self.last_seen[client]}.npz")

    def _publish(self, state: ServerState, stored: ClientFiles) -> None:
        """Bring the stored updates and the model in line with state.npz."""
        current = {self._get_client_file(stored, client) for client in self._list_owners(stored)}
        for file in set(self._state_file.parent.glob(f"{stored.file_prefix}-*.npz")) - current:
            file.unlink()
        write_npz_atomically(
            self.path / PARAMS_FILE, self._model.to_arrays(state.params if self.average is None else self.average)
        )

    def publish_schedule(self, roster: Roster) -> None:
        """Write the finished rounds' cohorts and the scenario that replays them, unless they are up to date."""
        if not (self._has_new_rounds and self.rounds):
            return
        self._has_new_rounds = False
        sections = deepcopy(self.settings["scenario"])
        # A relative path would start at this folder in replay.yaml.
        for key in {
            file.key for file in iterate_input_files({"strategy": self.scenario.strategy}, self.scenario.folder)
        }:
            section, name = find_parent_container(sections, key)
            if ".py:" in str(section[name]) or resolve_path(str(section[name]), self.scenario.folder).is_file():
                section[name] = str(resolve_path(section[name], self.scenario.folder).absolute())
        rule = sections["strategy"] | self._replay_options
        known = self.population.probabilities if self.scenario.strategy.needs_probabilities() else None
        if known is not None and rule.get("probabilities") == "known":
            rule["probabilities"] = known.tolist()
        schedule = {KEY: SCHEDULE_FORMAT.version, "rounds": self.rounds, **self._describe_schedule(roster)}
        if isinstance(rule.get("probabilities"), list):
            schedule["probabilities"] = rule["probabilities"]
        write_npz_atomically(self.path / SCHEDULE_FILE, schedule)
        replay = {
            "name": "replay",
            "seed": self.scenario.seed,
            "rounds": self.rounds,
            "participation": {"kind": "schedule", "file": SCHEDULE_FILE},
            "strategy": map_addresses(rule, hide_address_password),
        }
        if "server" in sections:
            replay["server"] = sections["server"]
        text = "".join(f"{key}: {json.dumps(value)}\n" for key, value in replay.items())
        header = "# Extend this file with the data, model and client.\n"
        # One warning is enough if the user has edited the file.
        places = place_outputs(self.path, {REPLAY_FILE: header + text}, warns=self._owns_replay)
        self._owns_replay = places[REPLAY_FILE] == REPLAY_FILE


def _read_arrays(file: Path) -> Arrays:
    with file.open("rb") as stream, np.load(stream) as archive:
        return dict(archive)


@contextmanager
def _reading(file: Path) -> Iterator[None]:
    try:
        yield
    except (*METADATA_ERRORS, BadZipFile, EOFError, SafetensorError, RuntimeError) as error:
        text = f"{file}: is missing or damaged ({error}); restore it, or start again with another `out`"
        raise NoCheckpointError(text) from error
