"""Measure and plot how long each phase of a round takes, for `fedsim profile`."""
