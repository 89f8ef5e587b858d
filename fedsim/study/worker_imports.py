"""The imports of the fork server that starts a study's workers. They are loaded once and shared by all workers."""

from fedsim.system.garbage_collection import long_lived_allocations

with long_lived_allocations():
    import fedsim.engine.run.run
    import fedsim.study.batched_runs
    import fedsim.study.workers  # noqa: F401
    from fedsim.scenario import Scenario
    from fedsim.scenario.types import map_keys_to_paths

    map_keys_to_paths(Scenario)  # Load all component catalogs once, instead of once in each worker.
