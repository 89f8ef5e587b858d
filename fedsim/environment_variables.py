"""Environment variables that libraries read only once, at import or on first use. `import fedsim` sets them.

Values that the user has set are kept. This module imports no library, because the variables must be set first.
"""

from __future__ import annotations

import os

SINGLE_THREAD_VARIABLES = {
    "OMP_NUM_THREADS": "1",
    "MKL_NUM_THREADS": "1",
    "OPENBLAS_NUM_THREADS": "1",
    "VECLIB_MAXIMUM_THREADS": "1",
}
"""The environment variables that limit numerical libraries to one thread, in the processes that fedsim starts.

With one thread, results do not depend on the number of cores, and forking is safe.
"""

IMPORT_TIME_VARIABLES = {
    # Read at MKL's first call, which can be in the constructor of a user's model. AUTO is the widest code that repeats
    # on a processor. Users do not write this long form of it, so a child process can tell it from their choice.
    "MKL_CBWR": "BRANCH=AUTO",
    "VECLIB_MAXIMUM_THREADS": "1",  # Read by Accelerate, Apple's BLAS, which threadpoolctl cannot limit later.
    "CUBLAS_WORKSPACE_CONFIG": ":4096:8",  # Read at the first matrix product on a GPU.
    "TORCH_DISABLE_NATIVE_JIT": "1",  # Read when PyTorch is imported. Its Triton kernels need a C compiler.
    "FLWR_TELEMETRY_ENABLED": "0",  # Read when Flower is imported. Flower sends telemetry by default.
    "FLWR_DISABLE_UPDATE_CHECK": "1",
}
"""The environment variables that `import fedsim` sets in every process, including the user's own."""


def set_import_time_variables() -> None:
    """Set the environment variables that libraries read only once, unless they are set.

    Call this before any computation and before importing Flower.
    """
    for name, value in IMPORT_TIME_VARIABLES.items():
        os.environ.setdefault(name, value)
    # An empty value would make MKL's results depend on the operands' alignment.
    if not os.environ["MKL_CBWR"]:
        os.environ["MKL_CBWR"] = IMPORT_TIME_VARIABLES["MKL_CBWR"]
