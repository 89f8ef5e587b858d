"""Interchangeable implementations of the clients' local training, called kernels. They agree up to float32 rounding.

Most kernels train a *lane*: a group of clients that train together in one batched operation.

The shapes in this package use C for the clients of a lane, A for those that are still training, K for local steps, B
for the batch size, d for the number of trainable parameters and b for the number of buffer entries.
"""

from fedsim.clients.kernels.base import Kernel, LaneResult
