"""A small classifier for 8x8 images. `pretrain.py` trains it on MNIST, and the scenario adds the adapters."""

from torch import nn


class Net(nn.Module):
    """An MLP for 8x8 images, with two hidden layers of 48 units each."""

    def __init__(self):
        super().__init__()
        self.first, self.second, self.last = nn.Linear(64, 48), nn.Linear(48, 48), nn.Linear(48, 10)

    def forward(self, x):
        """Return the class logits, with shape (batch, 10)."""
        return self.last(self.second(self.first(x.flatten(1)).relu()).relu())
