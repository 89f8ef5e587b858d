"""A run's folder, which is the truth about the run. A database is only an index of such folders.

`writer` and `reader` write and read one, `state` tells how far its run has come, and `discovery` finds the runs below a
path. `fedsim.core.run_files` names the files, and `formats` has a module for each kind.
"""
