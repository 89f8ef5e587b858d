"""Step hooks as papers have them, each of which a shortcut of the native kernel could get wrong."""

import torch
from torch.autograd import grad
from torch.nn.functional import mse_loss

KEPT = {}


def swap_kept(step, value):
    """Keep a value for the client's next step, and return that of its last one."""
    last = KEPT.get(step.client) if step.number > 1 else None
    KEPT[step.client] = value
    return last


def features_and_one_layer(self, step, loss):
    weight, *_ = step.split(step.params).values()
    return (step.features - 1).square().mean() + 0.1 * weight.square().sum()


def input_penalty(self, step, loss):
    x = step.x.requires_grad_()
    total = loss + step.compute_loss(step.forward(x).output, step.y)
    return total + grad(total, x, create_graph=True)[0].square().sum()


def jacobian_penalty(self, step, loss):
    slope = torch.func.grad(lambda x: step.forward(x).output.square().sum())(step.x)
    return loss + slope.square().mean()


def changed_labels(self, step, loss):
    step.y.add_(1).remainder_(4)
    return step.compute_loss(step.forward(step.x).output, step.y)


def mean_teacher(self, step, loss):
    teacher = step.stored["previous"]
    if step.client % 2:
        teacher.data.lerp_(step.params.data, 0.5)
    return loss + mse_loss(step.output, step.forward_at(teacher).output)


def replay(self, step, loss):
    last = swap_kept(step, (step.x, step.y))
    return loss if last is None else loss + step.compute_loss(step.forward(last[0]).output, last[1])


def penalty_along_last_features(self, step, loss):
    last = swap_kept(step, step.features.detach().mean(0))
    return loss if last is None else loss + (grad(loss, step.features, create_graph=True)[0] @ last).square().sum()


def pseudo_labels(self, step, x, y):
    x.numpy()[:] *= -2
    return x, step.forward_at(step.start).output.argmax(1)


def noisy_second_pass(self, step, loss):
    loss = loss * (1 + torch.rand(()))
    return loss + step.forward(step.x).output.square().mean() if len(step.x) == 3 else loss


def gradient_of_three(self, step, gradient):
    return gradient + torch.rand(()) * step.gradient(batch=(step.x[:3], step.y[:3]))


HOOKS = {
    "features and one layer": {"adjust_loss": features_and_one_layer},
    "input penalty": {"adjust_loss": input_penalty},
    "jacobian penalty": {"adjust_loss": jacobian_penalty},
    "changed labels": {"adjust_loss": changed_labels},
    "mean teacher": {"adjust_loss": mean_teacher},
    "replay": {"adjust_loss": replay},
    "kept features": {"adjust_loss": penalty_along_last_features},
    "pseudo labels": {"adjust_batch": pseudo_labels},
    "draws": {"adjust_loss": noisy_second_pass, "adjust_gradient": gradient_of_three},
}
