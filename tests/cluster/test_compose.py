"""The compose file, as docker-compose reads it: it requires secrets and opens ports only on the loopback interface."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

ROOT = Path(__file__).parents[2]
SECRETS = {
    "RAY_AUTH_TOKEN": "one",
    "FEDSIM_TOKEN": "two",
    "POSTGRES_PASSWORD": "three",
    "POSTGRES_ADMIN_PASSWORD": "four",
}


def _config(secrets: dict[str, str], *profiles: str) -> subprocess.CompletedProcess[str]:
    words = [word for profile in profiles for word in ("--profile", profile)]
    command = [
        "docker-compose",
        "--env-file",
        str(ROOT / ".env.example"),
        "-f",
        str(ROOT / "docker-compose.yml"),
        *words,
        "config",
    ]
    return subprocess.run(command, capture_output=True, text=True, env={"PATH": os.environ["PATH"]} | secrets)


@pytest.fixture(scope="module")
def services() -> dict[str, Any]:
    """Every service, with all profiles on."""
    done = _config(SECRETS, "gpu", "prometheus")
    assert done.returncode == 0, done.stderr
    found: dict[str, Any] = yaml.safe_load(done.stdout)["services"]
    return found


@pytest.mark.slow
@pytest.mark.needs("docker-compose")
@pytest.mark.parametrize(
    "secret", [name if name == "FEDSIM_TOKEN" else pytest.param(name, marks=pytest.mark.full) for name in SECRETS]
)
def test_compose_requires_every_secret(secret: str) -> None:
    done = _config({name: value for name, value in SECRETS.items() if name != secret})
    assert done.returncode != 0
    assert f"set {secret} in .env" in done.stderr


@pytest.mark.needs("docker-compose")
def test_every_open_port_is_on_loopback(services: dict[str, Any]) -> None:
    ports = {name: service["ports"] for name, service in services.items() if "ports" in service}
    assert sorted(ports) == ["metrics", "prometheus"]
    assert all(str(port).startswith("127.0.0.1:") for given in ports.values() for port in given)


@pytest.mark.needs("docker-compose")
def test_ray_services_have_a_token_shared_memory_and_health_checks(services: dict[str, Any]) -> None:
    for name in ("ray-head", "ray-worker", "ray-worker-gpu"):
        service = services[name]
        assert service["environment"]["RAY_AUTH_MODE"] == "token"
        assert service["shm_size"]
        assert service["healthcheck"]["test"][0] == "CMD"
    assert "--num-cpus=0" in services["ray-head"]["command"]
    (device,) = services["ray-worker-gpu"]["deploy"]["resources"]["reservations"]["devices"]
    assert device["capabilities"] == ["gpu"]


@pytest.mark.needs("docker-compose")
def test_services_have_dependencies_and_optional_profiles(services: dict[str, Any]) -> None:
    profiles = {name: service["profiles"] for name, service in services.items() if "profiles" in service}
    assert profiles == {"ray-worker-gpu": ["gpu"], "prometheus": ["prometheus"]}
    assert sorted(set(services) - set(profiles)) == ["metrics", "postgres", "ray-head", "ray-worker"]
    assert services["ray-worker"]["depends_on"] == {"ray-head": {"condition": "service_healthy"}}
    assert all("healthcheck" in service for service in services.values())
    assert services["metrics"]["depends_on"] == {"postgres": {"condition": "service_healthy"}}


@pytest.mark.needs("docker-compose")
def test_every_service_drops_privileges_and_has_limits(services: dict[str, Any]) -> None:
    for name, service in services.items():
        assert service["cap_drop"] == ["ALL"], name
        assert "cap_add" not in service, name
        assert service["security_opt"] == ["no-new-privileges:true"], name
        assert service["read_only"] is True, name
        assert any(place.startswith("/tmp:") for place in service["tmpfs"]), name
        assert {"mem_limit", "cpus", "pids_limit"} <= set(service), name


@pytest.mark.needs("docker-compose")
def test_third_party_images_have_pinned_versions(services: dict[str, Any]) -> None:
    images = {service["image"] for service in services.values() if not service["image"].startswith("fedsim:")}
    assert len(images) == 2
    assert all(re.search(r":v?\d+\.\d+", image) for image in images)


@pytest.mark.needs("docker-compose")
def test_only_the_database_service_has_the_superuser_password(services: dict[str, Any]) -> None:
    knowing = [name for name, service in services.items() if "four" in service.get("environment", {}).values()]
    assert knowing == ["postgres"]
    assert services["postgres"]["environment"]["POSTGRES_USER"] != "fedsim"


@pytest.mark.needs("docker-compose")
def test_the_example_settings_work_on_a_machine_with_one_core(services: dict[str, Any]) -> None:
    assert all(float(service["cpus"]) <= 1 for service in services.values())


def test_one_service_builds_each_fedsim_image_and_the_gpu_worker_has_cuda() -> None:
    services = yaml.safe_load((ROOT / "docker-compose.yml").read_text())["services"].values()
    ours = [service for service in services if service["image"].startswith("fedsim:")]
    built = [(service["image"], service["build"]["args"]["VARIANT"]) for service in ours if "build" in service]
    assert built == [("fedsim:${VARIANT:-cpu}", "${VARIANT:-cpu}"), ("fedsim:gpu-worker", "cuda")]
    assert {(service["image"], service["pull_policy"]) for service in ours} == {(tag, "never") for tag, _ in built}


@pytest.mark.needs("docker-compose")
def test_ray_containers_can_write_datasets_and_model_weights(services: dict[str, Any]) -> None:
    for name in ("ray-head", "ray-worker", "ray-worker-gpu"):
        assert "cache:/home/fedsim/.cache:rw" in services[name]["volumes"]


def test_database_role_is_not_a_superuser() -> None:
    text = (ROOT / "deploy" / "postgres-role.sh").read_text()
    (created,) = re.findall(r"CREATE ROLE fedsim .*", text)
    assert {"NOSUPERUSER", "NOCREATEDB", "NOCREATEROLE", "NOREPLICATION", "NOBYPASSRLS"} <= set(created.split())


def test_the_image_is_pinned_and_does_not_run_as_root() -> None:
    text = (ROOT / "Dockerfile").read_text()
    assert re.search(r"^FROM python:3\.\d+\.\d+-", text, re.MULTILINE)
    assert re.search(r"^USER (?!root)\w+", text, re.MULTILINE)
    assert text.count("-c deploy/constraints.txt") == text.count("pip install")
    for pattern in re.findall(r"^COPY (?!--from)(?:--\S+ )?(.+) \S+$", text, re.MULTILINE):
        assert all((ROOT / name).exists() for name in pattern.split())
