"""The client side of a run: local training, evaluation, and the state that clients keep between rounds."""
