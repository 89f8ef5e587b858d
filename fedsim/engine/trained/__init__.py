"""Use a trained model: load it, predict with it, or start another run from it."""
