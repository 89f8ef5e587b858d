"""PyTorch kernels for convolutional networks on a CPU.

They do not use these methods, which are no faster:

- `torch.compile` for LeNet-5, which also needs a C++ compiler and a long compilation;
- training several clients in one grouped convolution;
- FFT convolutions, and Winograd convolutions with fewer than 256 channels;
- one-dimensional Winograd convolutions for 3x3 and 5x5 filters with 16 to 128 channels;
- matrix products on unfolded inputs (im2col) for layers with many channels;
- matrix products on overlapping strips (MEC), except in a narrow first layer;
- the channels-last format for `resnet18-gn`.
"""
