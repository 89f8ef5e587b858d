"""One run: assemble it from a scenario, loop over its rounds, write checkpoints and results, and resume it."""
