"""Watch the arrays that really pass between the server and the clients, without asking the account of messages."""

import math
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from unittest.mock import patch

import numpy as np

from fedsim.clients.kernels.native.sums import NATIVE_SUMS
from fedsim.core.aggregation_requests import (
    BUFFERS,
    DELTA,
    ROUNDING_ERROR_PREFIX,
    UNSENT_PREFIX,
    ClientDots,
    ClientRows,
    Dot,
    LinearSum,
)
from fedsim.core.client_hooks import OWN_MODEL_OFFSET, combine_masks
from fedsim.engine.round import robustness
from fedsim.engine.round.loop import RoundLoop
from fedsim.models.lora import find_lora
from fedsim.models.lora.factors import mask_parameters_frozen_in_round
from fedsim.participation.clock import VirtualClock
from fedsim.scenario import from_dict
from fedsim.server.client_clusters import ClusteredFLStrategy
from fedsim.server.client_queries import RunningClients
from fedsim.server.strategy import RuleStrategy


@dataclass
class ObservedRound:
    """What happened in one round.

    Attributes
    ----------
    clients, jobs : the accepted updates, by client and, under a buffered server, by job number.
    download : the bytes of the arrays that one client received. None if no node got a task.
    upload : the bytes of the arrays that all accepted clients sent.
    charged : the bytes (down, up) of all invited clients, as the clock of a synchronous round got them.
    is_silent : whether the strategy skipped communication.
    asked : the bytes that went to the clients that a selector asked, but did not select.
    """

    number: int = 0
    clients: list = field(default_factory=list)
    jobs: list = field(default_factory=list)
    download: int | None = None
    upload: int = 0
    charged: tuple | None = None
    is_silent: bool = False
    asked: int = 0


class _Observer:
    def __init__(self):
        self.rounds = []
        self._clear()

    def _clear(self):
        self.summed = {}
        self.compressed = []
        self.received = None
        self.other_models = 0
        self.charged = None
        self.asked = ()
        self.asked_to_train = False

    def see_start(self, *_):
        self._clear()  # Validation may have tried the rule on toy vectors.

    def see_trial(self, *_):
        # The trial of a round with colluding attackers is no traffic.
        self.summed = {}
        self.compressed = []

    def see_tasks(self, tasks, strategy, number):
        # A buffered server attaches the instructions to the model version, and not to this step's tasks.
        instructions = [strategy._round.instructions] if hasattr(strategy, "cursor") else []
        instructions += [task.instructions for task in tasks.values() if len(task.clients)]
        if instructions:
            self.received = instructions[0]

    def see_sum(self, total, request, before, terms):
        names = [name for name in (DELTA, request.of) if not name.startswith((ROUNDING_ERROR_PREFIX, UNSENT_PREFIX))]
        for name in set(names) - {BUFFERS}:
            # All sums of a lane share its array of ids. Keeping that array keeps its `id` unique.
            self.summed[id(terms.clients), name] = terms.clients, terms.vectors[name].shape

    def see_lane(self, added, requests, before, terms):
        for name, total in added.items():
            if isinstance(requests[name], LinearSum):
                self.see_sum(total, requests[name], before[name], terms)

    def see_compression(self, decoded, codec, vector, generator):
        self.compressed.append((len(vector), codec.count_bytes(len(vector))))

    def see_query(self, rows, strategy, grid, method, params, *arguments):
        if method == "compute_client_losses":
            self.other_models = params[1:].nbytes

    def see_losses(self, losses, queries, clients, one_batch):
        self.asked = clients

    def see_norms(self, norms, queries, clients):
        received = self.received
        self._clear()  # The trial's sums are not sent.
        self.received = received
        self.asked = clients
        self.asked_to_train = True

    def see_clock(self, arrivals, clock, number, invited, steps, down, up, silent):
        self.charged = tuple(np.broadcast_to(sizes, len(invited)).sum() for sizes in (down, up))

    def see_round(self, _, loop, number, completed, *arguments, **options):
        outcome = completed.outcome
        round = ObservedRound(number, outcome.cohort.clients.tolist(), charged=self.charged)
        round.jobs = [job for reply in getattr(outcome, "replies", ()) for job in reply.jobs]
        if self.received is not None and self.received.skips_communication:
            round.download = 0
            round.is_silent = True
        elif self.received is not None:
            round.download = self._count_download(loop.experiment, number)
            round.upload = self._count_upload(loop.experiment, number, outcome)
            idle = np.setdiff1d(self.asked, completed.attendance.scheduled)
            each = round.download if self.asked_to_train else self._count_model(loop.experiment, number)
            round.asked = len(idle) * each
        self.rounds.append(round)
        self._clear()

    def _count_download(self, experiment, number):
        shared = [array.nbytes for name, array in self.received.shared.items() if _is_sent(name)]
        return self._count_model(experiment, number) + sum(shared) + self.other_models

    def _count_model(self, experiment, number):
        # The masks of the features have one size for all clients.
        model = 4 * _find_masks(experiment, number, np.zeros(1, np.int64)).sum()
        return model + experiment.trainer.layout.buffers.nbytes

    def _count_upload(self, experiment, number, outcome):
        layout = experiment.trainer.layout
        paused = mask_parameters_frozen_in_round(find_lora(experiment.scenario.model), layout, number)
        declared = experiment.hook_list.uploads  # The hook runner rejects any other shape.
        floats = len(outcome.cohort) * sum(math.prod(shape) for name, shape in declared.items() if _is_sent(name))
        for (_, name), (clients, shape) in self.summed.items():
            if name not in declared:
                sent = _find_masks(experiment, number, clients) & (True if paused is None else ~paused)
                floats += math.prod(shape) - (~sent).sum()
        if scalars := [array for reply in outcome.replies for array in reply.scalars]:
            floats += sum(len(array) - layout.size for array in scalars)
        floats -= sum(length for length, _ in self.compressed)
        return 4 * floats + sum(size for _, size in self.compressed) + len(outcome.cohort) * layout.buffers.nbytes


def _is_sent(name):
    return name != OWN_MODEL_OFFSET and not name.startswith(UNSENT_PREFIX)


def _find_masks(experiment, round, clients):
    masks = combine_masks(experiment.client_hooks, experiment.client_setup, round, clients)
    return np.ones((len(clients), experiment.trainer.layout.size), bool) if masks is None else masks


@contextmanager
def observe_messages(scenario):
    """Yield a list that gets an `ObservedRound` for each round of a serial run of this scenario."""
    observer = _Observer()
    spies = [
        (RuleStrategy, "build_node_training_tasks", observer.see_tasks),
        (ClusteredFLStrategy, "_collect_per_client_vectors", observer.see_query),
        (RunningClients, "ask_losses", observer.see_losses),
        (RunningClients, "ask_norms", observer.see_norms),
        (VirtualClock, "simulate_client_reply_times", observer.see_clock),
        (robustness, "add_common_row", observer.see_trial),
        (RoundLoop, "restore", observer.see_start),
        (RoundLoop, "record_round", observer.see_round),
        *((request, "add_client_batch", observer.see_sum) for request in (LinearSum, Dot, ClientRows, ClientDots)),
    ]
    if (codec := from_dict(scenario).uplink) is not None:
        spies.append((type(codec), "compress", observer.see_compression))
    with ExitStack() as stack:
        for owner, name, spy in spies:
            stack.enter_context(patch.object(owner, name, _followed_by(getattr(owner, name), spy)))
        add_lane = _followed_by(NATIVE_SUMS.add_lane, observer.see_lane)
        stack.enter_context(patch.dict(vars(NATIVE_SUMS), add_lane=add_lane))
        yield observer.rounds


def _followed_by(method, spy):
    def call(*arguments, **options):
        result = method(*arguments, **options)
        spy(result, *arguments, **options)
        return result

    return call
