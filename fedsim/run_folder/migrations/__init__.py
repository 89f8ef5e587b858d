"""Turn a stored run of any release into what today's fedsim would have stored for the same experiment.

No other package that trains knows a release or a format number. A step changes plain dicts in memory, and writes
nothing: a folder gets today's format only when its run is resumed. `steps` has the table of steps.
"""
