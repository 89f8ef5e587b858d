"""The parts of `fedsim.models` that import torch: building, inspecting and checking modules."""
