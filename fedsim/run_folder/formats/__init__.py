"""The formats of a run's files. The folder's version, `RUN_FORMAT`, covers them all."""
