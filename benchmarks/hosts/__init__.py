"""How well fedsim uses many hosts.

    python -m benchmarks.hosts sleeping [--cluster] [--hosts 8 16] [--strategies FedAvg]
    python -m benchmarks.hosts unequal [--cluster] [--strategies FedAvg]
    python -m benchmarks.hosts cores [NETWORK ...]
    python -m benchmarks.hosts driver
    python -m benchmarks.hosts replies

Each module explains its method. `--cluster` needs root, because it makes network namespaces.
"""
