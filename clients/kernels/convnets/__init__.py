"""The PyTorch kernel for convolutional networks on a CPU.

It does not use these methods, which are no faster:

- `torch.compile` for LeNet-5, which also needs a C++ compiler and a long compilation;
- training several clients in one grouped convolution;
- FFT convolutions, and Winograd convolutions with fewer than 256 channels;
- one-dimensional Winograd convolutions for 3x3 and 5x5 filters with 16 to 128 channels;
- matrix products on unfolded inputs (im2col) for layers with many channels;
- hand-written backward passes, which gain only on networks as narrow as LeNet-5;
- the channels-last format for `resnet18-gn`.
"""
