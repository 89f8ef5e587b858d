"""Read an `nn.Module` into a table of layers, from which the kernels without autograd are built."""
