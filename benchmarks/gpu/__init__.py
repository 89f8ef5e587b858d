"""Time whole rounds on a GPU: `python -m benchmarks.gpu [WORKLOAD ...] [--set KEY=VALUE] [--save]`.

Each workload runs in fedsim with its default settings, and in a plain PyTorch loop. Three also run in pfl-research and
in Flower's simulation. All have PyTorch's default precision, and the data on the GPU; only fedsim is deterministic.
A figure is the median of the rounds after the first three. Two further rows time an evaluation and a small study.

pfl-research is measured if PFL names the folder where it is installed:

    pip install --no-deps --target /tmp/pfl pfl multiprocess dill 'dp-accounting<0.6' prv-accountant
    PFL=/tmp/pfl python -m benchmarks.gpu

`--small` tries the script on the simulated device.
"""
