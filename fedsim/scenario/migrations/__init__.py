"""Turn a stored scenario and its .run.json into what today's fedsim would have stored for the same experiment.

They lie below the loader, because any command may be given a run's scenario.yaml. A step changes plain dicts in memory,
and writes nothing: a folder gets today's format only when its run is resumed. `steps` has the table of steps.
"""
