"""Execute a simulation: build it from a scenario, run its rounds, write checkpoints and results, and resume it."""
