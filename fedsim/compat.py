"""Old names of modules, kept so that programs written against an earlier release keep working."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType

MOVED = {
    "fedsim.analysis.cards.card": "fedsim.scenario.card",
    "fedsim.analysis.curves.drawn": "fedsim.analysis.curves.plot",
    "fedsim.analysis.curves.figure": "fedsim.scenario.figure",
    "fedsim.analysis.curves.over": "fedsim.analysis.curves.x_axis",
    "fedsim.analysis.notebook.shown": "fedsim.analysis.notebook.display",
    "fedsim.cli.study.telling": "fedsim.cli.study.progress",
    "fedsim.clients.clipping": "fedsim.privacy.clipping",
    "fedsim.clients.foreign": "fedsim.clients.custom",
    "fedsim.clients.halves": "fedsim.clients.hooks",
    "fedsim.clients.kernels.trial": "fedsim.clients.kernels.module_check",
    "fedsim.clients.own_evaluation": "fedsim.clients.client_evaluation",
    "fedsim.core.client_half": "fedsim.core.client_hooks",
    "fedsim.core.config.of_class": "fedsim.core.config.class_cache",
    "fedsim.core.config.written": "fedsim.core.config.explicit_keys",
    "fedsim.core.foreign": "fedsim.plugins",
    "fedsim.core.foreign.chance": "fedsim.plugins.randomness",
    "fedsim.core.foreign.code": "fedsim.plugins.loader",
    "fedsim.core.foreign.content": "fedsim.plugins.content_hash",
    "fedsim.core.foreign.door": "fedsim.plugins.extension_point",
    "fedsim.core.foreign.edited": "fedsim.plugins.stale_modules",
    "fedsim.core.foreign.failures": "fedsim.plugins.errors",
    "fedsim.core.foreign.files": "fedsim.plugins.source_files",
    "fedsim.core.foreign.inside": "fedsim.plugins.object_hash",
    "fedsim.core.foreign.lasting": "fedsim.plugins.object_state",
    "fedsim.core.foreign.registered": "fedsim.plugins.entry_points",
    "fedsim.core.foreign.words": "fedsim.plugins.suggestions",
    "fedsim.core.schedules": "fedsim.optimizers.schedules",
    "fedsim.core.schedules.config": "fedsim.core.schedule",
    "fedsim.core.server": "fedsim.optimizers.server",
    "fedsim.core.server.foreign": "fedsim.optimizers.server.plugin",
    "fedsim.core.server.transform": "fedsim.core.server_optimizer",
    "fedsim.core.system": "fedsim.system",
    "fedsim.core.system.garbage": "fedsim.system.garbage_collection",
    "fedsim.core.system.pickles": "fedsim.system.safe_pickle",
    "fedsim.core.system.pictures": "fedsim.system.plot_style",
    "fedsim.core.uplink": "fedsim.compression",
    "fedsim.core.uplink.codec": "fedsim.core.codec",
    "fedsim.core.uplink.foreign": "fedsim.compression.plugin",
    "fedsim.data.foreign": "fedsim.data.plugin",
    "fedsim.data.partitions.dealing": "fedsim.data.partitions.assignment",
    "fedsim.data.partitions.foreign": "fedsim.data.partitions.plugin",
    "fedsim.data.reading.given": "fedsim.data.reading.conversion",
    "fedsim.engine.checkpoint.remote": "fedsim.system.remote_folder",
    "fedsim.engine.experiment.accountant": "fedsim.privacy.accountant",
    "fedsim.engine.experiment.judging": "fedsim.engine.experiment.client_evaluation",
    "fedsim.engine.experiment.measuring": "fedsim.engine.experiment.reported_metrics",
    "fedsim.engine.experiment.parts": "fedsim.engine.experiment.components",
    "fedsim.engine.experiment.privacy": "fedsim.server.privacy",
    "fedsim.engine.experiment.probe": "fedsim.server.probe",
    "fedsim.engine.experiment.sending": "fedsim.engine.experiment.uplink",
    "fedsim.engine.experiment.working": "fedsim.engine.experiment.custom_work",
    "fedsim.engine.flower": "fedsim.backends.flower",
    "fedsim.engine.flower.app_world": "fedsim.backends.flower.app_participation",
    "fedsim.engine.flower.simulation": "fedsim.engine.run.flower_simulation",
    "fedsim.engine.gossip.peers": "fedsim.backends.gossip_host",
    "fedsim.engine.nodes": "fedsim.backends",
    "fedsim.engine.nodes.ahead": "fedsim.server.round_blocks",
    "fedsim.engine.nodes.app_folder": "fedsim.backends.flower.app_folder",
    "fedsim.engine.nodes.app_host": "fedsim.backends.flower.app_host",
    "fedsim.engine.nodes.app_older": "fedsim.backends.flower.legacy_client",
    "fedsim.engine.nodes.app_work": "fedsim.backends.flower.app_work",
    "fedsim.engine.nodes.hosted": "fedsim.backends.hosted_grid",
    "fedsim.engine.processes": "fedsim.backends.processes",
    "fedsim.engine.processes.early": "fedsim.backends.processes.prestart",
    "fedsim.engine.processes.sharing": "fedsim.backends.processes.work_stealing",
    "fedsim.engine.processes.zygote": "fedsim.backends.processes.fork_server",
    "fedsim.engine.ray": "fedsim.backends.ray",
    "fedsim.engine.round.waiting": "fedsim.engine.round.suspension",
    "fedsim.engine.run.choosing": "fedsim.engine.run.auto_engine",
    "fedsim.engine.run.described": "fedsim.engine.run.description",
    "fedsim.engine.run.earlier": "fedsim.engine.run.previous_result",
    "fedsim.engine.run.emptiness": "fedsim.engine.run.empty_run",
    "fedsim.engine.run.foreign": "fedsim.engine.run.plugin_files",
    "fedsim.engine.run.open": "fedsim.engine.run.open_backend",
    "fedsim.engine.run.seals": "fedsim.engine.run.checksums",
    "fedsim.laws": "fedsim.conformance",
    "fedsim.models.foreign": "fedsim.models.plugin",
    "fedsim.models.modules.answers": "fedsim.models.modules.output_check",
    "fedsim.models.modules.beside": "fedsim.models.modules.attributes",
    "fedsim.models.modules.draws": "fedsim.models.modules.generators",
    "fedsim.models.modules.held": "fedsim.models.modules.buffers",
    "fedsim.models.modules.information": "fedsim.models.modules.fisher",
    "fedsim.participation.foreign": "fedsim.participation.plugin",
    "fedsim.participation.laws": "fedsim.participation.distributions",
    "fedsim.scenario.checks.about": "fedsim.scenario.checks.triggers",
    "fedsim.scenario.checks.emptiness": "fedsim.scenario.checks.notices",
    "fedsim.scenario.checks.foreign": "fedsim.scenario.checks.custom_work",
    "fedsim.scenario.checks.own_evaluation": "fedsim.scenario.checks.client_evaluation",
    "fedsim.scenario.checks.probed": "fedsim.scenario.checks.probe",
    "fedsim.scenario.foreign": "fedsim.scenario.plugins",
    "fedsim.service.refusals": "fedsim.service.errors",
    "fedsim.store.delivered": "fedsim.store.completeness",
    "fedsim.store.finding": "fedsim.store.search",
    "fedsim.strategies.flower.adapter": "fedsim.server.strategy",
    "fedsim.strategies.flower.arrays": "fedsim.backends.arrays",
    "fedsim.strategies.flower.clusters": "fedsim.server.clusters",
    "fedsim.strategies.flower.codec": "fedsim.backends.records",
    "fedsim.strategies.flower.coordinator": "fedsim.server.coordinator",
    "fedsim.strategies.flower.gossip": "fedsim.server.gossip",
    "fedsim.strategies.flower.noise": "fedsim.privacy.noise",
    "fedsim.strategies.flower.rates": "fedsim.strategies.rates",
    "fedsim.strategies.flower.stock": "fedsim.server.stock",
    "fedsim.strategies.flower.wire": "fedsim.backends.pickling",
    "fedsim.strategies.foreign": "fedsim.strategies.plugin",
    "fedsim.study.cluster.dealing": "fedsim.study.cluster.dispatch",
    "fedsim.study.cluster.parcels": "fedsim.study.cluster.file_transfer",
    "fedsim.study.lanes.company": "fedsim.study.lanes.batched_runs",
    "fedsim.task.foreign": "fedsim.task.plugin",
}
"""Old module name -> current name. An entry for a package covers its modules, unless they have their own entries."""


def current_name(module: str) -> str:
    """Return the current name of a module that may have moved.

    >>> current_name("fedsim.core.server.adam")
    'fedsim.optimizers.server.adam'
    """
    prefix = module
    while prefix and prefix not in MOVED:
        prefix = prefix.rpartition(".")[0]
    return MOVED[prefix] + module.removeprefix(prefix) if prefix else module


class _Alias(Loader):
    """Imports an old name as the very module that has the current name, so that classes keep their identity."""

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(current_name(module.__name__))


class _MovedModules:
    """The import hook for the names in `MOVED`."""

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None = None, target: object = None) -> ModuleSpec | None:
        current = current_name(name)
        return ModuleSpec(name, _Alias()) if current != name and find_spec(current) is not None else None


def install_aliases() -> None:
    """Make the old module names importable."""
    if _MovedModules not in sys.meta_path:
        # First, or Python would load a second copy of a module from the path of its aliased package.
        sys.meta_path.insert(0, _MovedModules)
