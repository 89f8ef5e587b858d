"""Models as researchers write them get the native kernel where possible, and the same results from every kernel."""

import re

import pytest
from torch import nn

import fedsim
from fedsim.clients.evaluation import Evaluator
from fedsim.clients.kernels.native.evaluation import NativeForward
from fedsim.clients.kernels.native.statistics import Statistics
from fedsim.clients.training import Trainer
from fedsim.core import LocalTrainingConfig, ScenarioError
from fedsim.core.errors import ClientError
from tests.clients.fakes import ragged
from tests.clients.test_own_modules import Written
from tests.native import user_models
from tests.native.test_runs import assert_runs_agree, read_kernel, read_model

pytestmark = pytest.mark.slow


def model(name, **options):
    return {"model": {"name": f"tests.native.user_models:{name}", **options}}


def create_trainer(make, shape=user_models.SHAPE, **work):
    config = Written(make=lambda _, classes: make(classes))
    return Trainer(config, LocalTrainingConfig(**work), ragged(shape), 0)


@pytest.mark.parametrize("name", ["ShapeTests", "PausedStatistics", "Contrastive", "with_batch_statistics"])
def test_the_kernels_agree(name, run):
    # A client with 17 examples would give batch normalization a batch of one.
    settings = model(name) | {"client": {"drop_last": name == "with_batch_statistics"}}
    ours = run(**settings)
    assert read_kernel(ours) == "native"
    assert_runs_agree(ours, run("torch", **settings))


def test_a_refusal_names_the_line(run):
    with pytest.raises(ScenarioError, match="depends on the values in a tensor") as caught:
        run(**model("ValueTest"))
    file, line = re.search(r"forward at (\S+):(\d+)", str(caught.value)).groups()
    with open(file) as source:
        assert source.readlines()[int(line) - 1].strip() == "if x.max() > 100:"


def test_a_refusal_inside_a_sequential_names_its_factory(run):
    with pytest.raises(ScenarioError, match=r"user_code\.py:\d+.*GELU"):
        run(model={"name": "tests.native.user_code:with_gelu"})


@pytest.mark.parametrize("kernel", ["native", "torch"])
def test_a_batch_of_one_without_running_statistics_fails_in_one_line(kernel, run):
    with pytest.raises(ClientError, match=r"more than 1 value.*drop_last") as caught:
        run(kernel, **model("with_batch_statistics"))
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize("make", [user_models.with_batch_statistics, user_models.Centered])
def test_batch_statistics_get_one_evaluation_batch_size_and_a_warning(make, caplog):
    config, data = Written(make=lambda _, classes: make(classes)), ragged(user_models.SHAPE)
    kernels = "native", "sequential", "tuned_sequential"
    assert {Evaluator(config, data, kernel=kernel).batch_size for kernel in kernels} == {512}
    assert "evaluate.batch_size" in caplog.text


def test_running_statistics_get_no_warning(caplog):
    config = Written(make=lambda _, classes: user_models.PausedStatistics(classes))
    assert Evaluator(config, ragged(user_models.SHAPE), kernel="native").batch_size == 128
    assert not caplog.text


def normalized(classes):
    return nn.Sequential(
        nn.Conv2d(3, 4, 3), nn.BatchNorm2d(4), nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(4, classes)
    )


@pytest.mark.parametrize("fault", ["buffers", "evaluation"])
def test_the_check_finds_wrong_buffers_and_a_wrong_evaluation(fault, monkeypatch):
    create_trainer(normalized, kernel="native")
    if fault == "buffers":
        monkeypatch.setattr(Statistics, "write", lambda *_: None)
    else:
        predict = NativeForward.__call__
        monkeypatch.setattr(NativeForward, "__call__", lambda forward, x: 1.01 * predict(forward, x))
    with pytest.raises(ScenarioError, match="1.running_mean" if fault == "buffers" else "evaluate the model"):
        create_trainer(normalized, kernel="native")


@pytest.mark.parametrize("kernel", ["native", "torch"])
def test_a_teachers_pass_switches_modes_with_the_models_own_train(kernel, run):
    plain, switching = (run(kernel, strategy="fedntd", **model(name)) for name in ("Dropping", "SwitchingDropout"))
    assert read_model(plain).tobytes() == read_model(switching).tobytes()


@pytest.mark.parametrize("strategy", ["fedavg", "moon"])
def test_a_model_may_change_its_input_in_place(strategy, run):
    plain, changing = (run("auto", strategy=strategy, **model("Shifted", in_place=flag)) for flag in (False, True))
    assert read_kernel(plain) == read_kernel(changing)
    assert_runs_agree(plain, changing)


@pytest.mark.parametrize(("kernel", "lane"), [("native", "auto"), ("torch", "auto"), ("torch", 1)])
def test_every_form_of_output_trains_as_the_plain_logits_do(kernel, lane, run):
    def train(form, **options):
        return run(kernel, client={"lane": lane}, **model("Outputs", form=form, **options))

    plain = train("tensor")
    for result in train("tuple"), train("mapping"):
        assert read_model(result).tobytes() == read_model(plain).tobytes()
    for result in train("twins", logits=-1), train("named twins", logits="b"):
        assert_runs_agree(result, plain)


@pytest.mark.parametrize("options", [{}, {"logits": 2}, {"logits": "last"}])
def test_ambiguous_outputs_are_listed(options, run):
    with pytest.raises(ScenarioError, match=r"user_models\.py:\d+.*model\.logits.*0 \(2, 4\), 1 \(2, 4\)"):
        run(**model("Outputs", form="twins", **options))


@pytest.mark.parametrize("client", [{"work": "tests.native.user_models:UnpackingLoop"}, {"work": "zeroth_order"}])
def test_a_users_loop_gets_the_whole_tuple_and_fedsim_the_logits(client, run):
    result = run("auto", client=client, **model("Outputs", form="tuple"))
    assert result.status == "completed"


def test_a_factory_with_kwargs_takes_any_option(run):
    result = run("auto", rounds=1, **model("from_kwargs", num_classes=4, logits="mine"))
    assert fedsim.resume(result.folder, rounds=2).status == "completed"


def test_the_library_evaluates_a_model_that_tests_shapes_in_evaluation():
    config = Written(make=lambda _, classes: user_models.TestsInEvaluation(classes))
    assert isinstance(Evaluator(config, ragged(user_models.SHAPE), kernel="native")._forward, NativeForward)
