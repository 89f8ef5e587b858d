"""The training loop: the phases of a round, early stopping, callbacks and per-round metrics."""
