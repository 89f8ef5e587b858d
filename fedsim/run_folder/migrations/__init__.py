"""Read the checkpoints, outputs and studies of earlier releases. `fedsim.scenario.migrations` reads their scenarios."""
