"""The native kernel: a C library that trains and evaluates one client's model on a CPU.

`lowering` turns a table of layers into a program, `network` gives it memory and calls the library in `c/`, and `kernel`
trains with it. `model` serves step hooks, and `evaluation` the evaluator.

The library's speed has four sources:

- 3x3 and 5x5 convolutions use Winograd's algorithm, with a quarter or a sixth of the multiplications.
- Pooling and ReLU are applied to a few rows of the convolution's output while these are still in the cache, so the
  unpooled image is never stored.
- A filter's gradient is computed only at the positions that max pooling selected.
- A dense layer's gradient is applied to the weights directly from the processor's registers, without being stored.
"""
