"""The kernel `graphs`: record a training step as a CUDA graph, and replay it for several clients at once."""
