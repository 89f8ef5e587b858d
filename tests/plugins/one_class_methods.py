"""FedRoD (Chen and Chao, 2022) as one class."""

from dataclasses import dataclass

from torch import nn

from fedsim.core import PersonalMethod


class TwoHeads(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = nn.Linear(64, 8)
        self.generic = nn.Linear(8, 10)
        self.personal = nn.Linear(8, 10)

    def forward(self, x):
        z = self.body(x.flatten(1)).tanh()
        return self.generic(z) + self.personal(z)


@dataclass(frozen=True, kw_only=True)
class FedRoD(PersonalMethod):
    def select_private(self, model):
        return ["personal.weight", "personal.bias"]

    def adjust_loss(self, step, loss):
        w, z = step.split(step.params), step.features
        generic = z @ w["generic.weight"].T + w["generic.bias"]
        personal = z.detach() @ w["personal.weight"].T + w["personal.bias"]
        balanced = step.compute_loss(generic + (step.label_counts + 1.0).log(), step.y)
        return balanced + step.compute_loss(generic.detach() + personal, step.y)
