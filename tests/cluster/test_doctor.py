"""`fedsim doctor --address` on a cluster of several machines."""

import re
from dataclasses import replace

import pytest

from fedsim.core import CapacityError
from fedsim.study.inspection.doctor import sites
from fedsim.study.inspection.doctor.machine import Machine
from fedsim.study.inspection.doctor.trials import TRIALS, Trained

pytestmark = [pytest.mark.cluster, pytest.mark.ray, pytest.mark.slow, pytest.mark.needs("g++")]


@pytest.mark.full
@pytest.mark.timeout(1200)
def test_each_kind_of_device_is_tested_once(lab):
    done = lab.fedsim("doctor", "--address", lab.address, "--device", "cuda")
    report = done.stdout
    assert done.returncode == 0, report + done.stderr
    assert re.findall(r"^  ok +(\w+)", report, re.MULTILINE) == ["versions", *TRIALS, *TRIALS, "graphs", "ray"]
    assert "2 x simulated" in report
    assert "10.77." not in report
    assert f"machine 2 is {lab.net.machines['two'].address}" in done.stderr


def try_busy_gpus(lab):
    from ray.util import placement_group

    sites.GPU_WAIT_S = 1
    with lab.connect():
        site = sites.ClusterSite.find(lab.address)
        assert placement_group([{"GPU": 2, "one": 1}]).wait(300)
        with pytest.raises(CapacityError):
            site.train({"machine 1": Machine({}, {}, ("A", "A"), None)}, "A")


def test_busy_gpus_are_left_alone_and_not_replaced_by_another_kind(lab):
    lab.call(try_busy_gpus, lab)


def train_on_one_of_two_models(lab):
    with lab.connect():
        site = sites.ClusterSite.find(lab.address)
        del site.nodes["machine 2"]
        machine = site.describe_machines()["machine 1"]
        model = machine.gpus[0]
        return site.train({"machine 1": replace(machine, gpus=(model, "another"))}, model)


@pytest.mark.full
def test_a_machine_with_two_models_of_gpu(lab):
    results = lab.call(train_on_one_of_two_models, lab)
    assert all(isinstance(first, Trained) and "on cuda" in first.training for first, _ in results.trials.values())
