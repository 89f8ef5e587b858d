"""PyTorch kernels that train many clients per call, for GPUs and tiny models."""
