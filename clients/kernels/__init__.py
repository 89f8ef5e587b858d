"""Kernels: interchangeable implementations of local training. Their results agree up to float32 rounding."""

from fedsim.clients.kernels.base import Kernel, LaneResult

__all__ = ["Kernel", "LaneResult"]
