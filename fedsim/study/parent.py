"""What the clean parent of a study's workers loads, once for all of them; see `fedsim.study.forking`."""

from fedsim.core.system.garbage import lasting

with lasting():
    import fedsim.engine.run.run
    import fedsim.study.workers  # noqa: F401
