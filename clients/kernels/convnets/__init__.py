"""PyTorch kernels for convolutional networks on a CPU."""
