"""The old path of `fedsim.scenario.figure`."""
