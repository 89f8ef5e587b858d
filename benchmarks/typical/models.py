"""The networks of the typical runs, written as they are in research code."""

from __future__ import annotations

from torch import Tensor, nn
from torch.nn import functional

CHARACTERS = 80


class Mlp(nn.Module):
    """The 2NN of McMahan et al."""

    def __init__(self) -> None:
        super().__init__()
        self.a, self.b, self.c = nn.Linear(784, 200), nn.Linear(200, 200), nn.Linear(200, 10)

    def forward(self, x: Tensor) -> Tensor:
        return self.c(functional.relu(self.b(functional.relu(self.a(x.view(-1, 784))))))


class LogSoftmaxMlp(Mlp):
    """The same network with a final `log_softmax`, as many repositories write it."""

    def forward(self, x: Tensor) -> Tensor:
        return functional.log_softmax(super().forward(x), dim=1)


class LeNet(nn.Module):
    """LeNet-5 as NIID-Bench writes it, for 1x28x28 or 3x32x32."""

    def __init__(self, channels: int = 1, features: int = 256) -> None:
        super().__init__()
        self.conv1, self.conv2 = nn.Conv2d(channels, 6, 5), nn.Conv2d(6, 16, 5)
        self.a, self.b, self.c = nn.Linear(features, 120), nn.Linear(120, 84), nn.Linear(84, 10)

    def forward(self, x: Tensor) -> Tensor:
        x = functional.max_pool2d(functional.relu(self.conv1(x)), 2)
        x = functional.max_pool2d(functional.relu(self.conv2(x)), 2)
        return self.c(functional.relu(self.b(functional.relu(self.a(x.view(x.size(0), -1))))))


class ColorLeNet(LeNet):
    """LeNet-5 for 3x32x32."""

    def __init__(self) -> None:
        super().__init__(3, 400)


class DropoutCnn(nn.Module):
    """The network of PyTorch's classic MNIST example."""

    def __init__(self) -> None:
        super().__init__()
        self.conv1, self.conv2, self.drop = nn.Conv2d(1, 10, 5), nn.Conv2d(10, 20, 5), nn.Dropout2d()
        self.a, self.b = nn.Linear(320, 50), nn.Linear(50, 10)

    def forward(self, x: Tensor) -> Tensor:
        x = functional.relu(functional.max_pool2d(self.conv1(x), 2))
        x = functional.relu(functional.max_pool2d(self.drop(self.conv2(x)), 2))
        return self.b(functional.dropout(functional.relu(self.a(x.view(-1, 320))), training=self.training))


class BatchNormCnn(nn.Module):
    """The usual Fashion-MNIST network: two blocks of convolution, batch normalization, ReLU and pooling."""

    def __init__(self) -> None:
        super().__init__()
        self.blocks = nn.Sequential(
            *(nn.Conv2d(1, 16, 5, padding=2), nn.BatchNorm2d(16), nn.ReLU(), nn.MaxPool2d(2)),
            *(nn.Conv2d(16, 32, 5, padding=2), nn.BatchNorm2d(32), nn.ReLU(), nn.MaxPool2d(2)),
        )
        self.out = nn.Linear(32 * 7 * 7, 10)

    def forward(self, x: Tensor) -> Tensor:
        x = self.blocks(x)
        return self.out(x.view(x.size(0), -1))


class BatchNormCnnFlatten(BatchNormCnn):
    """The same network, written with `flatten` instead of `view`."""

    def forward(self, x: Tensor) -> Tensor:
        return self.out(self.blocks(x).flatten(1))


class FunctionalBatchNormCnn(nn.Module):
    """The same network, with functions for the layers that have no parameters."""

    def __init__(self) -> None:
        super().__init__()
        self.conv1, self.norm1 = nn.Conv2d(1, 16, 5, padding=2), nn.BatchNorm2d(16)
        self.conv2, self.norm2 = nn.Conv2d(16, 32, 5, padding=2), nn.BatchNorm2d(32)
        self.out = nn.Linear(32 * 7 * 7, 10)

    def forward(self, x: Tensor) -> Tensor:
        x = functional.max_pool2d(functional.relu(self.norm1(self.conv1(x))), 2)
        x = functional.max_pool2d(functional.relu(self.norm2(self.conv2(x))), 2)
        return self.out(x.view(x.size(0), -1))


class CharLstm(nn.Module):
    """LEAF's next-character model, with one layer of 128 units instead of two of 256."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding, self.lstm = nn.Embedding(CHARACTERS, 8), nn.LSTM(8, 128, batch_first=True)
        self.out = nn.Linear(128, CHARACTERS)

    def forward(self, x: Tensor) -> Tensor:
        return self.out(self.lstm(self.embedding(x))[0][:, -1])
