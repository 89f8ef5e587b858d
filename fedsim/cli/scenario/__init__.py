"""Commands that create or inspect a scenario without training."""
