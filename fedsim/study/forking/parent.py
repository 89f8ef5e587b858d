"""What the clean parent of a study's workers loads, once for all of them; see `fedsim.study.forking`."""

from fedsim.core.system.garbage import lasting

with lasting():
    import fedsim.engine.run.run
    import fedsim.study.lanes.company
    import fedsim.study.workers  # noqa: F401
    from fedsim.scenario import Scenario
    from fedsim.scenario.types import homes

    homes(Scenario)  # finds every catalogue, which the first scenario of each worker would
