"""The native kernel: a C library that trains and evaluates one client's model on a CPU.

`lowering` turns a table of layers into a program, `network` gives it memory and calls the library in `c/`, and `kernel`
trains with it. `model` serves step hooks, and `evaluation` the evaluator.
"""
