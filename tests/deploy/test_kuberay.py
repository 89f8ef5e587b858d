"""The KubeRay job fits the image."""

from pathlib import Path

import yaml

ROOT = Path(__file__).parents[2]


def test_the_job_names_the_images_ray_version_so_that_its_probes_need_no_wget():
    job = yaml.safe_load((ROOT / "deploy/kuberay.yaml").read_text())
    version = job["spec"]["rayClusterSpec"]["rayVersion"]
    assert f"ray=={version}" in (ROOT / "deploy/constraints.txt").read_text().split()
    assert [int(part) for part in version.split(".")] >= [2, 53]
