"""What the clean parent of a study's workers loads, once for all of them; see `fedsim.study.forking`."""

from fedsim.system.garbage_collection import long_lived_allocations

with long_lived_allocations():
    import fedsim.engine.run.run
    import fedsim.study.lanes.batched_runs
    import fedsim.study.workers  # noqa: F401
    from fedsim.scenario import Scenario
    from fedsim.scenario.types import map_keys_to_paths

    map_keys_to_paths(Scenario)  # finds every catalogue, which the first scenario of each worker would
