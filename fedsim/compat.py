"""Old public names, kept so that programs written against an earlier release keep working.

After moving something public, add one line to `MOVED`. After renaming it within its module, add one line to `RENAMED`.
An import hook applies both tables, so the module that lost the name needs no code for it.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable, Iterator, Sequence
from dataclasses import fields, is_dataclass
from functools import cache
from importlib import import_module
from importlib.abc import Loader
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import find_spec, module_from_spec
from pathlib import Path
from types import ModuleType
from typing import Any

from fedsim.member_aliases import add_keyword_alias, add_member_aliases
from fedsim.renamed import RENAMED

MOVED = {
    "fedsim.analysis.attendance": "fedsim.analysis.participation",
    "fedsim.analysis.bands": "fedsim.analysis.confidence_bands",
    "fedsim.analysis.cards.card": "fedsim.scenario.card",
    "fedsim.analysis.comparison:Comparison.write": "fedsim.analysis.comparison_files:write_comparison_files",
    "fedsim.analysis.comparison_tables": "fedsim.analysis.comparison",
    "fedsim.analysis.curves.drawn": "fedsim.analysis.curves.plot",
    "fedsim.analysis.curves.figure": "fedsim.scenario.figure",
    "fedsim.analysis.curves.over": "fedsim.analysis.curves.x_axis",
    "fedsim.analysis.grouping": "fedsim.analysis.run_grouping",
    "fedsim.analysis.notebook.shown": "fedsim.analysis.notebook",
    "fedsim.analysis.notebook:html_of_comparison": "fedsim.analysis.comparison:render_comparison_html",
    "fedsim.analysis.outcome": "fedsim.analysis.run_result",
    "fedsim.analysis.paired": "fedsim.analysis.paired_statistics",
    "fedsim.analysis.pictures.clusters": "fedsim.analysis.pictures.client_clusters",
    "fedsim.analysis.pictures.presence": "fedsim.analysis.pictures.heat_maps",
    "fedsim.analysis.tuned": "fedsim.analysis.tuning",
    "fedsim.cli.study.telling": "fedsim.cli.study.progress",
    "fedsim.clients.clipping": "fedsim.privacy.clipping",
    "fedsim.clients.deadline": "fedsim.clients.training_timeout",
    "fedsim.clients.delivery": "fedsim.clients.update_validation",
    "fedsim.clients.foreign": "fedsim.clients.custom",
    "fedsim.clients.foreign.generators": "fedsim.clients.custom.random_generators",
    "fedsim.clients.foreign.guard": "fedsim.clients.custom.global_state_check",
    "fedsim.clients.foreign.model": "fedsim.clients.custom.flat_vector_module",
    "fedsim.clients.foreign.states": "fedsim.clients.custom.client_states",
    "fedsim.clients.foreign.work": "fedsim.clients.custom.user_training_class",
    "fedsim.clients.formats": "fedsim.clients.storage_formats",
    "fedsim.clients.gossip.merge": "fedsim.clients.gossip.model_averaging",
    "fedsim.clients.halves": "fedsim.clients.strategy_hooks",
    "fedsim.clients.kernels.choice": "fedsim.clients.kernels.kernel_selection",
    "fedsim.clients.kernels.feed": "fedsim.clients.kernels.data_loading",
    "fedsim.clients.kernels.stack": "fedsim.clients.kernels.stacked_mlp",
    "fedsim.clients.kernels.stacked": "fedsim.clients.kernels.stacked_parameters",
    "fedsim.clients.kernels.stream": "fedsim.clients.kernels.lane_batching",
    "fedsim.clients.kernels.trial": "fedsim.clients.kernels.custom_model_check",
    "fedsim.clients.kernels.update": "fedsim.clients.kernels.optimizer_step_settings",
    "fedsim.clients.numerics": "fedsim.clients.reproducible_numerics",
    "fedsim.clients.own_evaluation": "fedsim.clients.client_evaluation",
    "fedsim.clients.sketch": "fedsim.clients.update_random_projection",
    "fedsim.clients.uplink": "fedsim.clients.uplink_compression",
    "fedsim.core.client_half": "fedsim.core.client_hooks",
    "fedsim.core.client_work": "fedsim.core.training_method",
    "fedsim.core.clusters": "fedsim.core.client_clustering",
    "fedsim.core.coefficients": "fedsim.core.update_coefficients",
    "fedsim.core.config.accepted": "fedsim.core.config.saved_scenarios",
    "fedsim.core.config.catalogue": "fedsim.core.config.catalog",
    "fedsim.core.config.inputs": "fedsim.core.config.input_files",
    "fedsim.core.config.of_class": "fedsim.core.config.class_cache",
    "fedsim.core.config.plain": "fedsim.core.config.serialization",
    "fedsim.core.config.tagged": "fedsim.core.config.tagged_unions",
    "fedsim.core.config.written": "fedsim.core.config.explicit_keys",
    "fedsim.core.contracts:Combination": "fedsim.core.update_coefficients:ClientUpdateCoefficients",
    "fedsim.core.contracts:Rule.combination": "fedsim.compat:combination",
    "fedsim.core.correction": "fedsim.core.contracts",
    "fedsim.core.foreign": "fedsim.plugins",
    "fedsim.core.foreign.chance": "fedsim.plugins.randomness",
    "fedsim.core.foreign.code": "fedsim.plugins.loader",
    "fedsim.core.foreign.content": "fedsim.plugins.dataset_hash",
    "fedsim.core.foreign.door": "fedsim.plugins.extension_point",
    "fedsim.core.foreign.edited": "fedsim.plugins.stale_modules",
    "fedsim.core.foreign.failures": "fedsim.plugins.errors",
    "fedsim.core.foreign.files": "fedsim.plugins.source_files",
    "fedsim.core.foreign.imports": "fedsim.plugins.import_scanning",
    "fedsim.core.foreign.inside": "fedsim.plugins.object_hash",
    "fedsim.core.foreign.lasting": "fedsim.plugins.variable_change_detection",
    "fedsim.core.foreign.registered": "fedsim.plugins.entry_points",
    "fedsim.core.foreign.words": "fedsim.plugins.typo_suggestions",
    "fedsim.core.layout": "fedsim.core.model_layout",
    "fedsim.core.local_work": "fedsim.core.local_training",
    "fedsim.core.messages:Reply.nbytes": "fedsim.compat:nbytes",
    "fedsim.core.schedules": "fedsim.optimizers.schedules",
    "fedsim.core.schedules.config": "fedsim.core.schedule",
    "fedsim.core.server": "fedsim.optimizers.server",
    "fedsim.core.server.foreign": "fedsim.optimizers.server.plugin",
    "fedsim.core.server.transform": "fedsim.core.server_optimizer",
    "fedsim.core.server:Adam": "fedsim.optimizers.server.adam:Adam",
    "fedsim.core.server:Momentum": "fedsim.optimizers.server.momentum:Momentum",
    "fedsim.core.state": "fedsim.core.state_serialization",
    "fedsim.core.sums": "fedsim.core.aggregation_requests",
    "fedsim.core.system": "fedsim.system",
    "fedsim.core.system.garbage": "fedsim.system.garbage_collection",
    "fedsim.core.system.pickles": "fedsim.system.safe_pickle",
    "fedsim.core.system.pictures": "fedsim.system.plot_style",
    "fedsim.core.system.portable": "fedsim.system.process_resources",
    "fedsim.core.uplink": "fedsim.compression",
    "fedsim.core.uplink.codec": "fedsim.core.codec",
    "fedsim.core.uplink.foreign": "fedsim.compression.plugin",
    "fedsim.core.uplink:DOOR": "fedsim.compression.plugin:EXTENSION_POINT",
    "fedsim.core:Combination": "fedsim.core.update_coefficients:ClientUpdateCoefficients",
    "fedsim.data.cifar": "fedsim.data.images.cifar",
    "fedsim.data.foreign": "fedsim.data.plugin",
    "fedsim.data.idx": "fedsim.data.images.idx",
    "fedsim.data.partition": "fedsim.data.partitions",
    "fedsim.data.partition:Dirichlet": "fedsim.data.partitions.dirichlet:Dirichlet",
    "fedsim.data.partition:Natural": "fedsim.data.partitions.natural:Natural",
    "fedsim.data.partition:Quantity": "fedsim.data.partitions.quantity:Quantity",
    "fedsim.data.partition:Shards": "fedsim.data.partitions.shards:Shards",
    "fedsim.data.partitions.dealing": "fedsim.data.partitions.assignment",
    "fedsim.data.partitions.foreign": "fedsim.data.partitions.plugin",
    "fedsim.data.partitions.hub_partitioner": "fedsim.data.partitions.flower_partitioner",
    "fedsim.data.picture": "fedsim.data.partition_plot",
    "fedsim.data.reading.batches": "fedsim.data.reading.cifar_batches",
    "fedsim.data.reading.contents": "fedsim.data.reading.npz_values",
    "fedsim.data.reading.frames": "fedsim.data.reading.dataframes",
    "fedsim.data.reading.given": "fedsim.data.reading.dataset_to_arrays",
    "fedsim.data.reading.headers": "fedsim.data.reading.npz_headers",
    "fedsim.data.reading.normalise": "fedsim.data.reading.normalization",
    "fedsim.data.reading.roles": "fedsim.data.reading.shakespeare_roles",
    "fedsim.data.reading.validation": "fedsim.data.reading.validation_set",
    "fedsim.data.reading.windows": "fedsim.data.reading.token_windows",
    "fedsim.data.summary": "fedsim.data.partition_summary",
    "fedsim.data:Cifar": "fedsim.data.images.cifar:Cifar",
    "fedsim.data:Digits": "fedsim.data.digits:Digits",
    "fedsim.data:Hub": "fedsim.data.hub:Hub",
    "fedsim.data:Idx": "fedsim.data.images.idx:Idx",
    "fedsim.data:Npz": "fedsim.data.npz:Npz",
    "fedsim.data:Quadratic": "fedsim.data.quadratic:Quadratic",
    "fedsim.data:Synthetic": "fedsim.data.synthetic:Synthetic",
    "fedsim.data:partitions": "fedsim.data.partitions:get_catalog",
    "fedsim.engine.checkpoint.local": "fedsim.engine.checkpoint.storage",
    "fedsim.engine.checkpoint.place": "fedsim.engine.checkpoint.location",
    "fedsim.engine.checkpoint.remote": "fedsim.system.remote_checkpoint_folder",
    "fedsim.engine.comparison": "fedsim.analysis.comparison",
    "fedsim.engine.experiment.accountant": "fedsim.privacy.accountant",
    "fedsim.engine.experiment.assembly": "fedsim.engine.experiment.build_from_scenario",
    "fedsim.engine.experiment.coordination": "fedsim.engine.experiment.components",
    "fedsim.engine.experiment.judging": "fedsim.engine.experiment.client_evaluation",
    "fedsim.engine.experiment.measuring": "fedsim.engine.experiment.reported_metrics",
    "fedsim.engine.experiment.parts": "fedsim.engine.experiment.components",
    "fedsim.engine.experiment.privacy": "fedsim.server.privacy",
    "fedsim.engine.experiment.probe": "fedsim.server.probe",
    "fedsim.engine.experiment.sending": "fedsim.engine.experiment.uplink_compression",
    "fedsim.engine.experiment.smoothness": "fedsim.engine.experiment.smoothness_constants",
    "fedsim.engine.experiment.working": "fedsim.engine.experiment.components",
    "fedsim.engine.flower": "fedsim.backends.flower",
    "fedsim.engine.flower.app_world": "fedsim.backends.flower.app_participation",
    "fedsim.engine.flower.simulation": "fedsim.engine.run.flower_simulation",
    "fedsim.engine.gossip.measure": "fedsim.engine.gossip.metrics",
    "fedsim.engine.gossip.peers": "fedsim.backends.gossip_host",
    "fedsim.engine.nodes": "fedsim.backends",
    "fedsim.engine.nodes.ahead": "fedsim.server.multi_round_execution",
    "fedsim.engine.nodes.app_folder": "fedsim.backends.flower.app_folder",
    "fedsim.engine.nodes.app_host": "fedsim.backends.flower.app_host",
    "fedsim.engine.nodes.app_older": "fedsim.backends.flower.legacy_client",
    "fedsim.engine.nodes.app_work": "fedsim.backends.flower.app_training",
    "fedsim.engine.nodes.hosted": "fedsim.backends.worker_pool_grid",
    "fedsim.engine.processes": "fedsim.backends.processes",
    "fedsim.engine.processes.early": "fedsim.backends.processes.fork_server_prestart",
    "fedsim.engine.processes.sharing": "fedsim.backends.processes.work_stealing",
    "fedsim.engine.processes.zygote": "fedsim.backends.processes.fork_server",
    "fedsim.engine.ray": "fedsim.backends.ray",
    "fedsim.engine.round.measure": "fedsim.engine.round.metrics",
    "fedsim.engine.round.rounds": "fedsim.engine.round.loop",
    "fedsim.engine.round.waiting": "fedsim.engine.round.pausable_training",
    "fedsim.engine.run.app": "fedsim.engine.run.flower_app",
    "fedsim.engine.run.capacity": "fedsim.engine.run.memory_capacity",
    "fedsim.engine.run.choosing": "fedsim.engine.run.auto_engine",
    "fedsim.engine.run.described": "fedsim.engine.run.run_description",
    "fedsim.engine.run.earlier": "fedsim.engine.run.results_backup",
    "fedsim.engine.run.emptiness": "fedsim.engine.run.run_description",
    "fedsim.engine.run.foreign": "fedsim.engine.run.plugin_files",
    "fedsim.engine.run.open": "fedsim.engine.run.open_backend",
    "fedsim.engine.run.seals": "fedsim.engine.run.checksums",
    "fedsim.engine.run:Run": "fedsim.engine.run.run:Run",
    "fedsim.laws": "fedsim.conformance",
    "fedsim.laws.play": "fedsim.conformance.simulator",
    "fedsim.laws.processes": "fedsim.conformance.participation",
    "fedsim.laws.sums": "fedsim.conformance.aggregation_requests",
    "fedsim.laws.work": "fedsim.conformance.local_training",
    "fedsim.metrics.address": "fedsim.metrics.database_address",
    "fedsim.metrics.csv_text": "fedsim.metrics.csv_escaping",
    "fedsim.metrics.outputs": "fedsim.metrics.output_paths",
    "fedsim.models.configs": "fedsim.models",
    "fedsim.models.foreign": "fedsim.models.plugin",
    "fedsim.models.images": "fedsim.models.image_shape",
    "fedsim.models.modules.answers": "fedsim.models.modules.model_output_check",
    "fedsim.models.modules.beside": "fedsim.models.modules.module_attribute_backup",
    "fedsim.models.modules.chain": "fedsim.models.modules.mlp_detection",
    "fedsim.models.modules.draws": "fedsim.models.modules.random_generators",
    "fedsim.models.modules.files": "fedsim.models.modules.weight_files",
    "fedsim.models.modules.held": "fedsim.models.modules.buffers",
    "fedsim.models.modules.information": "fedsim.models.modules.fisher_information",
    "fedsim.models.sequences": "fedsim.models.sequence_model",
    "fedsim.models.starting": "fedsim.models.initialization",
    "fedsim.models:Cnn": "fedsim.models.cnn:Cnn",
    "fedsim.models:LeNet": "fedsim.models.lenet:LeNet",
    "fedsim.models:Linear": "fedsim.models.linear:Linear",
    "fedsim.models:Mlp": "fedsim.models.mlp:Mlp",
    "fedsim.models:Point": "fedsim.models.point:Point",
    "fedsim.models:ResNet18": "fedsim.models.resnet18_gn:ResNet18",
    "fedsim.models:smallest_side": "fedsim.compat:smallest_side",
    "fedsim.optimizers.config": "fedsim.optimizers.base",
    "fedsim.optimizers.pacing": "fedsim.optimizers.adaptive_lr",
    "fedsim.participation.all_of": "fedsim.participation.processes.all_of",
    "fedsim.participation.bernoulli": "fedsim.participation.processes.bernoulli",
    "fedsim.participation.cyclic": "fedsim.participation.processes.cyclic",
    "fedsim.participation.environment": "fedsim.participation.simulator",
    "fedsim.participation.fit": "fedsim.participation.trace_fitting",
    "fedsim.participation.foreign": "fedsim.participation.plugin",
    "fedsim.participation.full": "fedsim.participation.processes.full",
    "fedsim.participation.groups": "fedsim.participation.processes.groups",
    "fedsim.participation.laws": "fedsim.participation.distributions",
    "fedsim.participation.markov": "fedsim.participation.processes.markov",
    "fedsim.participation.outage": "fedsim.participation.processes.outage",
    "fedsim.participation.redraw": "fedsim.participation.cohort_resampling",
    "fedsim.participation.rhythm": "fedsim.participation.periodicity",
    "fedsim.participation.schedule": "fedsim.participation.processes.schedule",
    "fedsim.participation.schedules.pictures": "fedsim.participation.schedules.plots",
    "fedsim.participation.select": "fedsim.participation.client_selection",
    "fedsim.participation.table": "fedsim.participation.numeric_table",
    "fedsim.participation.trace": "fedsim.participation.processes.trace",
    "fedsim.participation.uniform": "fedsim.participation.processes.uniform",
    "fedsim.scenario.check": "fedsim.scenario.validation",
    "fedsim.scenario.checks.about": "fedsim.scenario.checks.triggers",
    "fedsim.scenario.checks.emptiness": "fedsim.scenario.checks.warnings",
    "fedsim.scenario.checks.examples": "fedsim.scenario.checks.data_and_model",
    "fedsim.scenario.checks.foreign": "fedsim.scenario.checks.custom_training",
    "fedsim.scenario.checks.goals": "fedsim.scenario.checks.early_stopping",
    "fedsim.scenario.checks.own_evaluation": "fedsim.scenario.checks.client_evaluation",
    "fedsim.scenario.checks.probed": "fedsim.scenario.checks.probe",
    "fedsim.scenario.checks.rates": "fedsim.scenario.checks.learning_rates",
    "fedsim.scenario.checks.searches": "fedsim.scenario.checks.search_space",
    "fedsim.scenario.checks.strategy.clusters": "fedsim.scenario.checks.strategy.clustered_strategies",
    "fedsim.scenario.checks.strategy.noise": "fedsim.scenario.checks.strategy.privacy",
    "fedsim.scenario.checks.variants": "fedsim.scenario.checks.compare_entries",
    "fedsim.scenario.foreign": "fedsim.scenario.plugins",
    "fedsim.scenario.identity": "fedsim.scenario.hashing",
    "fedsim.scenario.merge": "fedsim.scenario.override_merging",
    "fedsim.scenario.messages": "fedsim.scenario.error_messages",
    "fedsim.scenario.raw": "fedsim.scenario.raw_scenario",
    "fedsim.scenario.sections:Memory": "fedsim.scenario.sections:MemoryOptions",
    "fedsim.scenario.text": "fedsim.scenario.serialization",
    "fedsim.scenario.tree": "fedsim.scenario.yaml_tree",
    "fedsim.scenario.types": "fedsim.scenario.config_types",
    "fedsim.scenario:Memory": "fedsim.scenario.sections:MemoryOptions",
    "fedsim.service.event_models": "fedsim.service.run_event_schemas",
    "fedsim.service.guard": "fedsim.service.access_control",
    "fedsim.service.listening": "fedsim.service.http_server",
    "fedsim.service.live": "fedsim.service.dashboard_live_updates",
    "fedsim.service.overlay": "fedsim.service.run_comparison",
    "fedsim.service.protocol": "fedsim.service.connection_limits",
    "fedsim.service.refusals": "fedsim.service.errors",
    "fedsim.service.tally": "fedsim.service.json_limits",
    "fedsim.service.thinning": "fedsim.service.curve_downsampling",
    "fedsim.store.delivered": "fedsim.store.missing_rounds",
    "fedsim.store.finding": "fedsim.store.search",
    "fedsim.store.rows": "fedsim.store.event_writer",
    "fedsim.store.senders": "fedsim.store.run_ownership",
    "fedsim.strategies.clusters.inside": "fedsim.strategies.clusters.inner_rules",
    "fedsim.strategies.flower.adapter": "fedsim.server.strategy",
    "fedsim.strategies.flower.arrays": "fedsim.backends.flower_arrays",
    "fedsim.strategies.flower.clusters": "fedsim.server.client_clusters",
    "fedsim.strategies.flower.codec": "fedsim.backends.flower_records",
    "fedsim.strategies.flower.coordinator": "fedsim.server.base",
    "fedsim.strategies.flower.gossip": "fedsim.server.gossip",
    "fedsim.strategies.flower.noise": "fedsim.privacy.noise",
    "fedsim.strategies.flower.rates": "fedsim.strategies.lr_rescaling",
    "fedsim.strategies.flower.shipped": "fedsim.strategies.flower.builtin",
    "fedsim.strategies.flower.stock": "fedsim.server.flower_builtin",
    "fedsim.strategies.flower.wire": "fedsim.backends.flower_record_pickling",
    "fedsim.strategies.foreign": "fedsim.strategies.plugin",
    "fedsim.strategies.graph": "fedsim.graphs.graph",
    "fedsim.strategies.intervals": "fedsim.strategies.participation_intervals",
    "fedsim.strategies.inverse": "fedsim.strategies.inverse_probability",
    "fedsim.strategies.mixing": "fedsim.strategies.peers.mixing_matrix",
    "fedsim.strategies.peers.asynchronous": "fedsim.strategies.peers.asynchronous_gossip",
    "fedsim.strategies.peers.mixing": "fedsim.strategies.peers.mixing_matrix",
    "fedsim.strategies.shorthands.corrected": "fedsim.strategies.shorthands.base",
    "fedsim.strategies.ticks": "fedsim.strategies.peers.asynchronous_gossip",
    "fedsim.strategies.ticks:Uniform": "fedsim.strategies.peers.asynchronous_gossip:UniformMessageDelay",
    "fedsim.strategies.topology": "fedsim.graphs.topology",
    "fedsim.study.axes": "fedsim.study.phase_diagram_axes",
    "fedsim.study.batch": "fedsim.study.run_execution",
    "fedsim.study.checking": "fedsim.study.conformance",
    "fedsim.study.cluster.dealing": "fedsim.study.cluster.dispatch",
    "fedsim.study.cluster.parcels": "fedsim.study.cluster.file_transfer",
    "fedsim.study.cluster.share": "fedsim.study.cluster.remote_task",
    "fedsim.study.forking.parent": "fedsim.study.worker_imports",
    "fedsim.study.lanes.company": "fedsim.study.batched_runs",
    "fedsim.study.plan": "fedsim.study.resource_estimates",
    "fedsim.study.profiling.flame": "fedsim.study.profiling.timeline",
    "fedsim.study.replay": "fedsim.study.zeroth_order_replay",
    "fedsim.study.search.goals": "fedsim.study.search.optimized_metric",
    "fedsim.study.strategies": "fedsim.study.strategy_lists",
    "fedsim.task.foreign": "fedsim.task.plugin",
    "fedsim.task.losses.numbers": "fedsim.task.losses.elementwise",
    "fedsim.task.usual": "fedsim.task.default_loss",
    "fedsim.variables": "fedsim.environment_variables",
}
"""Old name -> current name. There are three kinds of entries:

- `"old.module": "new.module"`. An entry for a package covers its modules, unless they have their own entries.
- `"module:Old": "module:New"`, for a class, function or constant. If the module on the left has an `__all__`, the old
  name is added to it.
- `"module:Class.old": "module:function"`, for a method that is a function now.

The module on the left may be given by its old or its current name.
"""

OLD_PACKAGES = ("strategies", "clients")
"""The top-level packages of release 0.1. They are `fedsim.strategies` and `fedsim.clients` now."""


def combination(self: Any, state: Any, cohort: Any) -> Any:
    """Return the weight of each client's new and stored update in a round. This was `Rule.combination` in 0.1."""
    population = resolve("fedsim.core:Population")
    weights = next((part.weights for part in _walk_nested_fields(state) if isinstance(part, population)), None)
    if weights is None and self.stores_updates:
        raise TypeError(
            "`combination` needs the client weights, but the rule's state contains no Population; "
            "pass the weights to fedsim.core.update_coefficients.compute_client_update_coefficients instead"
        )
    return resolve("fedsim.core.update_coefficients:compute_client_update_coefficients")(self, state, cohort, weights)


def _walk_nested_fields(state: Any) -> Iterator[Any]:
    yield state
    for field in fields(state) if is_dataclass(state) else ():
        yield from _walk_nested_fields(getattr(state, field.name))


def _reply_bytes(reply: Any) -> int:
    """Return the size of the arrays in a node's reply, in bytes. This was `Reply.nbytes` in release 0.1."""
    return int(sum(array.nbytes for array in (*reply.sums.values(), reply.clients)))


nbytes = property(_reply_bytes)


def smallest_side(config: Any) -> int | None:
    """Return the smallest image side that a model accepts, or None if it accepts examples of any shape."""
    return int(config.min_image_side) if config.is_convolutional else None


def current_name(module: str) -> str:
    """Return the current name of a module that may have moved.

    >>> current_name("fedsim.core.server.adam")
    'fedsim.optimizers.server.adam'
    """
    prefix = module
    while prefix and prefix not in MOVED:
        prefix = prefix.rpartition(".")[0]
    return MOVED[prefix] + module.removeprefix(prefix) if prefix else module


def resolve(reference: str) -> Any:
    """Import and return the object that `module:name` refers to."""
    module, _, name = reference.partition(":")
    return getattr(import_module(module), name)


class _MovedMethod:
    """Keeps an old method or property working after its code moved to another module, by importing it on first use."""

    def __init__(self, target: str) -> None:
        self._target = target

    def __get__(self, instance: object, owner: type) -> Any:
        return resolve(self._target).__get__(instance, owner)


@cache
def _build_old_name_table() -> dict[str, dict[str, str]]:
    """Return a table {module: {old name: new location}} of all moved and renamed public names."""
    found: dict[str, dict[str, str]] = {}
    for old, new in MOVED.items():
        module, _, name = old.partition(":") if ":" in old else old.rpartition(".")
        found.setdefault(current_name(module), {})[name] = new
    for module, names in RENAMED.items():
        for old, new in names.items():
            found.setdefault(module, {})[old] = new if "." in old or "(" in old else f"{module}:{new}"
    return found


@cache
def _build_old_submodule_table() -> dict[tuple[str, str], str]:
    """Return a table {(package, old module name): current module name} of all moved modules."""
    parts = ((old.rpartition("."), new) for old, new in MOVED.items() if ":" not in old)
    return {(current_name(package), name): new for (package, _, name), new in parts}


def _add_old_names(module: ModuleType) -> None:
    """Make a module's old names available after it is loaded. They are resolved on first use, which avoids imports."""
    space, lazy = vars(module), {}
    members: dict[type, dict[str, str]] = {}
    for name, target in _build_old_name_table()[module.__name__].items():
        owner, dot, member = name.partition(".")
        if name.endswith(")"):
            function, _, keyword = (member or owner).removesuffix(")").partition("(")
            add_keyword_alias(space[owner] if dot else module, function, keyword, target)
        elif dot and ":" in target:
            setattr(space[owner], member, _MovedMethod(target))
        elif dot:
            members.setdefault(space[owner], {})[member] = target
        elif ":" not in target:
            space.setdefault("__path__", [])  # A package that became a module must still be a parent for imports.
            if name in space and not isinstance(space[name], ModuleType):
                # Importing the old module later would replace a function of the same name in its package.
                sys.modules[f"{module.__name__}.{name}"] = import_module(target)
        elif isinstance(space.get(name), ModuleType):
            _make_callable(space[name], target)
        else:
            lazy[name] = target
            if submodule := _build_old_submodule_table().get((module.__name__, name)):
                # Importing the old module will replace the function of the same name in its package.
                _make_callable(import_module(submodule), target)
    for cls, new_names in members.items():
        add_member_aliases(cls, new_names)
    if not lazy:
        return
    fallback: Callable[[str], Any] | None = space.get("__getattr__")

    def look_up(name: str) -> Any:
        if name in lazy:
            return resolve(lazy[name])
        if fallback is None:
            raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
        return fallback(name)

    space["__getattr__"] = look_up
    if "__all__" in space:
        space["__all__"] = [*dict.fromkeys([*space["__all__"], *lazy])]


def _make_callable(package: ModuleType, target: str) -> None:
    """Let a module be called like the function that used to have its name."""

    class CallableModule(ModuleType):
        def __call__(self, *args: Any, **kwargs: Any) -> Any:
            return resolve(target)(*args, **kwargs)

    package.__class__ = CallableModule


class _OldNameLoader(SourceFileLoader):
    """An import loader that loads a module as usual, and then adds aliases for its names from earlier releases."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        _add_old_names(module)


class _ModuleAliasLoader(Loader):
    """An import loader that maps an old module name to the current module, so that classes keep their identity."""

    def __init__(self, current: str) -> None:
        self._current = current

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(self._current)


class _MovedNameFinder:
    """The import hook that keeps moved modules and moved names importable from their old locations."""

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None = None, target: object = None) -> ModuleSpec | None:
        top, dot, _ = name.partition(".")
        is_inside_old_package = dot and getattr(sys.modules.get(top), "__name__", "") == f"fedsim.{top}"
        current = current_name(f"fedsim.{name}" if is_inside_old_package else name)
        if current != name:
            return ModuleSpec(name, _ModuleAliasLoader(current)) if find_spec(current) is not None else None
        spec = _find_spec_without_aliases(name, path) if name in _build_old_name_table() else None
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _OldNameLoader(name, spec.loader.path)
        return spec


class _OldPackageFinder(Loader):
    """A fallback import hook that maps `import strategies` and `import clients` to fedsim's subpackages.

    It applies only if nothing else on the path has these names.
    """

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in OLD_PACKAGES else None

    def exec_module(self, module: ModuleType) -> None:
        import_old_package(module.__name__)


def _find_spec_without_aliases(name: str, path: Sequence[str] | None) -> ModuleSpec | None:
    """Find a module's import spec without using fedsim's own import hooks. Return None if there is no such module."""
    finders = (finder for finder in sys.meta_path if finder not in (_MovedNameFinder, _OLD_PACKAGES))
    return next(filter(None, (finder.find_spec(name, path) for finder in finders)), None)


def find_users_package(name: str) -> ModuleSpec | None:
    """Find the user's own top-level module named `strategies` or `clients`. Return its import spec, or None."""

    def is_ours(spec: ModuleSpec | None) -> bool:
        source = spec is not None and isinstance(spec.loader, SourceFileLoader) and Path(spec.loader.path).read_bytes()
        return bool(source and b"import_old_package(__name__)" in source)

    others = [folder for folder in sys.path if not is_ours(PathFinder.find_spec(name, [folder]))]
    hooks = (finder for finder in sys.meta_path if finder not in (_MovedNameFinder, _OLD_PACKAGES, PathFinder))
    specs = (PathFinder.find_spec(name, others), *(finder.find_spec(name, None) for finder in hooks))
    return next((spec for spec in specs if spec is not None and not is_ours(spec)), None)


def find_module(name: str) -> ModuleSpec | None:
    """Like `importlib.util.find_spec`, but ignore fedsim's aliases for the packages `strategies` and `clients`."""
    return find_users_package(name) if name in OLD_PACKAGES else find_spec(name)


def import_old_package(name: str) -> None:
    """Complete `import strategies` or `import clients`: with the user's package if there is one, else with fedsim's."""
    spec = find_users_package(name)
    if spec is None:
        warnings.warn(f"`import {name}` is deprecated; import fedsim.{name}", DeprecationWarning, stacklevel=3)
        sys.modules[name] = import_module(f"fedsim.{name}")
        return
    sys.modules[name] = module = module_from_spec(spec)
    if spec.loader is not None:
        spec.loader.exec_module(module)


_OLD_PACKAGES = _OldPackageFinder()


def install_aliases() -> None:
    """Install the import hooks that keep the module and class names of earlier releases importable."""
    if _MovedNameFinder not in sys.meta_path:
        # First, or Python would load a second copy of a module from the path of its aliased package.
        sys.meta_path.insert(0, _MovedNameFinder)
        sys.meta_path.append(_OLD_PACKAGES)
        for name in _build_old_name_table().keys() & sys.modules.keys():
            _add_old_names(sys.modules[name])
