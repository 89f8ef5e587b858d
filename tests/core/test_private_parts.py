"""Other libraries' private parts stay in one module for each library, and do what fedsim expects of them.

For Ray, see `tests/cluster/test_private_calls.py`.
"""

import re
from pathlib import Path

import pytest
import torch
from flwr.app import ConfigRecord, Message, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from torch import nn
from torch.autograd import forward_ad

from fedsim import flower_private
from fedsim.models.modules import torch_private

ROOT = Path(__file__).parents[2]
OF_TORCH = {*dir(nn.Conv2d(1, 1, 1)), *dir(torch.Tensor), "_sequence_nr", "_current_level"}
ATTRIBUTES = "|".join(sorted(name for name in OF_TORCH if re.match("_[a-z]", name)))


def read_code(path):
    return re.sub(r'(?s:""".*?""")|# .*', "", path.read_text())


def match_private_path(library):
    return rf"\b{library}(\.\w+)*\._[A-Za-z]|from {library}\S* import .*\b_[A-Za-z]"


@pytest.mark.parametrize(
    ("pattern", "homes"),
    [
        (
            match_private_path("torch") + r"|torch\.jit|from torch import .*\bjit\b",
            ["fedsim/models/modules/torch_private.py"],
        ),
        (rf"\.(?<!self\.)(?<!super\(\)\.)({ATTRIBUTES})\b", ["fedsim/models/modules/torch_private.py"]),
        (match_private_path("ray") + r"|from ray\.core\.", ["fedsim/backends/ray/private.py"]),
        (
            r"from flwr\.(?!(app|clientapp|common|serverapp(\.strategy)?|simulation) )"
            r"|app\._(call|main)\b|\"_message_id",
            ["fedsim/flower_private.py"],
        ),
        (r"from (?!torch|ray|fedsim)[\w.]+\._[\w.]+ import|(from|import) (unittest|mock)\b", []),
    ],
    ids=["torch", "modules and tensors", "ray", "flower", "others"],
)
def test_private_parts_have_one_home(pattern, homes):
    paths = (path for folder in ("fedsim", "clients", "strategies") for path in (ROOT / folder).rglob("*.py"))
    assert [str(path.relative_to(ROOT)) for path in paths if re.search(pattern, read_code(path))] == homes


def test_the_dicts_of_a_layer_are_its_own_and_a_copy_has_others():
    layer = nn.BatchNorm1d(2)
    layer.register_buffer("scratch", torch.zeros(1), persistent=False)
    other, ones = torch_private.copy_layer(layer), torch.ones(2)
    torch_private.get_parameters(other)["bias"] = torch_private.get_buffers(other)["running_mean"] = ones
    assert other.bias is other.running_mean is ones
    assert (other.weight is layer.weight, layer.bias.sum(), layer.running_mean.sum()) == (True, 0, 0)
    assert torch_private.get_unsaved_buffer_names(layer) == {"scratch"}
    assert torch_private.get_children(nn.Sequential(layer, layer)) == {"0": layer, "1": layer}


def test_every_kind_of_hook_is_found():
    layer = nn.Linear(1, 1)
    for kind in ("forward", "forward_pre", "full_backward", "full_backward_pre"):
        with getattr(layer, f"register_{kind}_hook")(print):
            assert torch_private.list_hooks(layer) == [print]
            assert bool(torch_private.get_forward_hooks(layer)) == (kind == "forward")
            assert bool(torch_private.get_forward_pre_hooks(layer)) == (kind == "forward_pre")
    assert not torch_private.has_global_hooks()
    with nn.modules.module.register_module_forward_hook(print):
        assert torch_private.has_global_hooks()
    for register in (layer.weight.register_hook, layer.weight.register_post_accumulate_grad_hook):
        assert not torch_private.has_gradient_hooks(layer.weight)
        with register(print):
            assert torch_private.has_gradient_hooks(layer.weight)


def test_the_base_classes_cover_their_layers():
    bases = torch_private.BatchNorm, torch_private.BatchOrInstanceNorm, torch_private.Convolution
    layers = nn.SyncBatchNorm, nn.InstanceNorm2d, nn.ConvTranspose1d
    assert [[issubclass(layer, base) for base in bases] for layer in layers] == [[1, 1, 0], [0, 1, 0], [0, 0, 1]]


def test_operations_on_lists_equal_the_public_ones():
    a, b = [torch.tensor([1.0, 2.0])], [torch.tensor([4.0, 8.0])]
    assert torch_private.flatten_tensors(a + b).tolist() == [1, 2, 4, 8]
    assert torch_private.foreach_sub(torch_private.foreach_add(a, b, alpha=2), b)[0].tolist() == [5, 10]
    version = torch_private.get_version(a[0])
    assert torch_private.find_foreach("sqrt")([torch.tensor([4.0])])[0].tolist() == [2]
    torch_private.foreach_copy_(a, b)
    torch_private.foreach_mul_(a, 2)
    torch_private.foreach_add_(a, b)
    options = {"dampening": 0.0, "nesterov": False, "maximize": False, "is_first_step": False}
    torch_private.fused_sgd_(a, b, [], weight_decay=0.0, momentum=0.0, lr=0.5, **options)
    assert a[0].tolist() == [10, 20]
    assert torch_private.get_version(a[0]) > version


def test_gradients_equal_autograds():
    x, unused = (torch.linspace(0, 1, 6).view(2, 3).requires_grad_() for _ in range(2))
    logs = x.log_softmax(1)
    loss = logs.sum()
    (expected,) = torch.autograd.grad(loss, x, retain_graph=True)
    found, none = torch_private.compute_gradients(loss, [x, unused])
    assert (torch.equal(found, expected), none) == (True, None)
    assert torch_private.get_sequence_number(logs.grad_fn) < torch_private.get_sequence_number(loss.grad_fn)


def test_the_cross_entropy_has_the_bits_of_autograd():
    logits, y = torch.linspace(-3, 5, 35).sin().view(7, 5).requires_grad_(), torch.tensor([0, 4, -100, 1, 1, 3, 2])
    expected = nn.functional.cross_entropy(logits, y)
    loss, gradient = torch_private.differentiate_cross_entropy(logits.detach(), y)
    assert torch.equal(loss, expected)
    assert torch.equal(gradient, torch.autograd.grad(expected, logits)[0])


def test_a_convolution_with_other_weights_keeps_its_padding():
    layer, other = (nn.Conv2d(1, 1, 3, padding=1, padding_mode="circular") for _ in range(2))
    x = torch.arange(16.0).view(1, 1, 4, 4)
    assert torch.equal(torch_private.convolve(layer, x, other.weight, other.bias), other(x))
    assert torch.equal(torch_private.builtin_pad(x, (1, 1)), nn.functional.pad(x, (1, 1)))
    layer._conv_forward = lambda x, weight, bias: x
    assert layer(x) is x
    assert [*map(torch_private.has_replaced_forward, (layer, other))] == [True, False]


def test_transforms_are_detected():
    def detect():
        return torch_private.is_inside_func_transform(), torch_private.is_inside_forward_ad()

    found = [detect()]
    torch.vmap(lambda x: found.append(detect()) or x)(torch.ones(1))
    with forward_ad.dual_level():
        found.append(detect())
    assert found == [(False, False), (True, False), (False, True)]


@pytest.mark.slow
def test_modes_see_operations_unless_they_are_disabled():
    class Dispatched(torch_private.TorchDispatchMode):
        def __torch_dispatch__(self, function, types, args=(), kwargs=None):
            seen.append(len(args[0]))
            return function(*args)

    class Refusing(torch.overrides.TorchFunctionMode):
        def __torch_function__(self, *arguments):
            pytest.fail("the mode was not disabled")

    seen, x = [], torch.ones(1)
    with Dispatched(), Refusing(), torch_private.DisableTorchFunction():
        torch.cat([x, x, x])
    assert seen == [3]


@pytest.mark.slow
def test_the_compilers_switches():
    torch_private.import_compiler()
    assert torch_private.is_compiler_imported()
    layer = nn.Linear(1, 1)
    assert torch_private.unwrap_compiled(torch.compile(layer, backend="eager")) is layer


@pytest.mark.needs("torchscript")
@pytest.mark.filterwarnings("ignore:.*torch.jit.*")
def test_torchscript_is_recognized_and_its_profiling_is_turned_off():
    layer = nn.BatchNorm1d(1)
    script = torch.jit.script(layer)
    assert [*map(torch_private.is_torchscript, (layer, script))] == [False, True]
    with pytest.raises(torch_private.TorchScriptError):
        script(torch.ones(1, 1))
    before = torch._C._jit_set_profiling_mode(True)
    torch_private.disable_jit_profiling()
    assert torch._C._jit_set_profiling_mode(before) is False


def test_a_tensor_under_vmap_is_told_from_a_plain_one():
    found = []
    torch.vmap(lambda x: found.append(torch_private.is_transformed(x)) or x)(torch.ones(2))
    assert (found, torch_private.is_transformed(torch.ones(2))) == ([True], False)


def test_mkl_keeps_its_branch_once_it_has_computed():
    torch.ones(64, 64) @ torch.ones(64, 64)
    before = torch_private.read_mkl_branch()
    torch_private.set_mkl_branch(3 if before == 2 else 2)
    assert torch_private.read_mkl_branch() == before
    assert (torch_private.read_widest_mkl_branch() is not None) == torch.backends.mkl.is_available()


def test_mkl_tells_its_branch():
    assert (torch_private.read_mkl_branch() is not None) == torch.backends.mkl.is_available()


def test_a_message_gets_its_id_and_the_identity_is_restored():
    identity = flower_private.TaskIdentity
    content = RecordDict({"config": ConfigRecord({"lr": 0.5})})
    with flower_private.restoring_task_identity():
        identity.task_id = identity.run_id = identity.node_id = 1
        with flower_private.restoring_task_identity():
            identity.run_id = 7
        message = Message(content, dst_node_id=5, message_type="train")
    assert flower_private.validate_message(message, is_reply_message=False)
    flower_private.set_message_id(message, "a")
    assert not flower_private.validate_message(message, is_reply_message=False)
    assert (message.metadata.message_id, message.metadata.run_id) == ("a", 1)
    data = flower_private.recorddict_to_proto(content).SerializeToString()
    assert flower_private.recorddict_from_proto(flower_private.ProtoRecordDict.FromString(data))["config"]["lr"] == 0.5


def test_legacy_apps_are_recognized():
    server = ServerApp()
    server.main()(lambda grid, context: None)
    assert [*map(flower_private.is_legacy_server_app, (ServerApp(server_fn=print), server))] == [True, False]
    assert [*map(flower_private.is_legacy_client_app, (ClientApp(lambda context: None), ClientApp()))] == [True, False]
