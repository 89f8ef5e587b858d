"""The imports of the fork server that starts a study's workers. They are loaded once and shared by all workers."""

from fedsim.system.garbage_collection import exempting_objects_from_gc

with exempting_objects_from_gc():
    import fedsim.engine.run.run
    import fedsim.study.execution.workers  # noqa: F401
