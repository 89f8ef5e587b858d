"""The kernel `graphs`: record a training step as a CUDA graph, and replay it for several clients at once.

`watch` and `rehearsal` decide what may be replayed, also for the hooks in the native kernel.
"""
