"""Downloads from publishers, against an HTTPS server on the loopback interface, and `--from` with official files."""

from __future__ import annotations

import gzip
import hashlib
import shutil
import ssl
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import numpy as np
import pytest

from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.data.sources import Source, get_catalog
from fedsim.scenario import from_dict, scenario_hash
from tests.data.conftest import idx_bytes
from tests.data.test_color_images import write_svhn, write_tiny_imagenet
from tests.data.test_sources import tar, wheel

REQUESTS: list[str] = []


class Handler(SimpleHTTPRequestHandler):
    def log_message(self, *_: Any) -> None:
        REQUESTS.append(self.path)


@pytest.fixture(scope="module")
def certificate(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A self-signed certificate for 127.0.0.1, with its key in the same file."""
    file = tmp_path_factory.mktemp("tls") / "server.pem"
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=127.0.0.1"
    names = ["-addext", "subjectAltName=IP:127.0.0.1", "-keyout", f"{file}.key", "-out", str(file)]
    subprocess.run([*command.split(), *names], check=True, capture_output=True)
    file.write_text(file.read_text() + Path(f"{file}.key").read_text())
    return file


@pytest.fixture
def server(tmp_path: Path, certificate: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The HTTPS address of the folder `served` in the working folder."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FEDSIM_DATA", "cache")
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(certificate))
    monkeypatch.setenv("no_proxy", "*")
    Path("served").mkdir()
    REQUESTS.clear()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate)
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(Handler, directory=str(tmp_path / "served"))) as running:
        running.socket = context.wrap_socket(running.socket, server_side=True)
        Thread(target=running.serve_forever, args=(0.01,), daemon=True).start()
        yield f"https://127.0.0.1:{running.server_port}/"
        running.shutdown()


def idx_file(name: str) -> bytes:
    return gzip.compress(idx_bytes(np.ones((6, 4, 4)) if "images" in name else np.arange(6) % 3 + 1))


def published(name: str, server: str, monkeypatch: pytest.MonkeyPatch) -> Source:
    """Serve tiny files in a dataset's official layout, and point the catalogue's entry to them."""
    real, downloads = get_catalog()[name], []
    for one in real.downloads:
        if name == "emnist":
            content = wheel({place: idx_file(place) for place in one.members.values()})
        elif name in ("svhn", "tiny-imagenet"):
            # A .mat file holds the time, so writing it again could change its checksum.
            if not Path("served", one.name).exists():
                (write_svhn if name == "svhn" else write_tiny_imagenet)(Path("served"))
            content = Path("served", one.name).read_bytes()
        elif one.members:
            content = tar(dict.fromkeys(one.members.values(), bytes(3073 if name == "cifar10" else 3074) * 6))
        else:
            content = idx_file(one.name)
        Path("served", one.name).write_bytes(content)
        downloads.append(replace(one, mirrors=[server], checksum=f"sha256:{hashlib.sha256(content).hexdigest()}"))
    monkeypatch.setitem(get_catalog(), name, replace(real, downloads=downloads))
    return get_catalog()[name]


def scenario(name: str, **keys: Any) -> Any:
    return from_dict({"name": "s", "rounds": 1, "data": {"dataset": name, "clients": 2, **keys}, "model": "linear"}, {})


PUBLISHED = ["cifar10", "cifar100", "emnist", "fashion-mnist", "heart-disease", "mnist", "svhn", "tiny-imagenet"]


def test_all_mirrors_but_that_of_svhn_use_https() -> None:
    assert [name for name, source in get_catalog().items() if source.downloads] == sorted(
        [*PUBLISHED, "phones", "skype"]
    )
    mirrors = [mirror for source in get_catalog().values() for one in source.downloads for mirror in one.mirrors]
    assert all(mirror.endswith("/") for mirror in mirrors)
    assert {mirror for mirror in mirrors if not mirror.startswith("https://")} == {
        *get_catalog()["svhn"].downloads[0].mirrors
    }


@pytest.mark.parametrize("name", [name for name in PUBLISHED if name != "heart-disease"])  # The server has images.
@pytest.mark.needs("openssl")
def test_a_dataset_is_downloaded_once_and_loads(
    name: str, server: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    source = published(name, server, monkeypatch)
    with pytest.raises(ScenarioError, match=rf"data\.dataset: .*`fedsim data get {name}`"):
        scenario(name)
    monkeypatch.delenv("FEDSIM_DATA_SOURCE")
    assert main(["data", "get", name]) == 0
    assert "100%" in capsys.readouterr().err
    assert main(["data", "get", name]) == 0
    assert len(REQUESTS) == len(source.downloads)
    assert len(scenario(name).load_data().test) == {"svhn": 10, "tiny-imagenet": 2}.get(name, 6)
    assert [path.name for path in Path("cache").iterdir()] == [name]


@pytest.mark.parametrize("name", PUBLISHED)
@pytest.mark.needs("openssl")
def test_from_accepts_the_official_files(name, server, monkeypatch, capsys):
    source = published(name, server, monkeypatch)
    file = Path("served", source.downloads[0].name)
    for given in ("served", str(file)):
        assert main(["data", "get", name, "--from", given]) == 0
        assert source.has_valid_checksums()
        shutil.rmtree("cache")
    file.write_bytes(file.read_bytes() + b"\0")
    assert main(["data", "get", name, "--from", str(file)]) == 2
    file.unlink()
    assert main(["data", "get", name, "--from", "served"]) == 2
    assert "set data.path" in capsys.readouterr().err
    assert not source.is_downloaded
    assert not REQUESTS


@pytest.mark.needs("openssl")
def test_from_accepts_an_alternative_archive(server: str, monkeypatch: pytest.MonkeyPatch) -> None:
    source = published("cifar100", server, monkeypatch)
    (python,) = source.alternatives
    Path("renamed").write_bytes(content := tar(dict.fromkeys(python.members.values(), b"pickle")))
    source = replace(source, alternatives=[replace(python, checksum=f"md5:{hashlib.md5(content).hexdigest()}")])
    assert source.download_to_cache(Path("renamed"))
    assert source.has_valid_checksums()


@pytest.mark.needs("openssl")
def test_a_downloaded_copy_has_the_hash_of_the_same_files_at_a_path(
    server: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    published("cifar10", server, monkeypatch).download_to_cache(source="publisher")
    assert scenario_hash(scenario("cifar10")) == scenario_hash(scenario("cifar10", path="cache/cifar10"))


@pytest.mark.needs("openssl")
def test_the_next_mirror_is_tried(server: str, monkeypatch: pytest.MonkeyPatch) -> None:
    source = published("cifar10", server, monkeypatch)
    (one,) = source.downloads
    Path("served/wrong").mkdir()
    Path("served/wrong", one.name).write_text("<html>")
    failing = [f"{server}missing/", f"{server}wrong/"]
    with pytest.raises(ScenarioError, match=r"missing/.*404.*wrong/.*checksum.*--from"):
        replace(source, downloads=[replace(one, mirrors=failing)]).download_to_cache(source="publisher")
    assert not any(Path("cache").iterdir())
    assert replace(source, downloads=[replace(one, mirrors=[*failing, server])]).download_to_cache(source="publisher")


@pytest.mark.needs("openssl")
def test_an_untrusted_certificate_is_rejected(server: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("REQUESTS_CA_BUNDLE")
    with pytest.raises(ScenarioError, match="CERTIFICATE_VERIFY_FAILED"):
        published("mnist", server, monkeypatch).download_to_cache(source="publisher")


@pytest.mark.needs("openssl")
def test_finished_files_survive_a_failure_and_damage_is_repaired(server: str, monkeypatch: pytest.MonkeyPatch) -> None:
    source = published("mnist", server, monkeypatch)
    last = Path("served", source.downloads[-1].name)
    last.rename("away")
    with pytest.raises(ScenarioError, match="404"):
        source.download_to_cache(source="publisher")
    Path("away").rename(last)
    REQUESTS.clear()
    assert source.download_to_cache(source="publisher")
    assert [f"/{last.name}"] == REQUESTS
    (source.folder / "t10k-labels-idx1-ubyte").write_bytes(b"damaged")
    assert source.download_to_cache(source="publisher")
    assert source.has_valid_checksums()


@pytest.mark.needs("openssl")
def test_a_copy_from_a_package_is_kept(server: str, monkeypatch: pytest.MonkeyPatch) -> None:
    source = published("fashion-mnist", server, monkeypatch)
    # Debian's files hold the same data, but are compressed differently.
    packed = {name: gzip.compress(gzip.decompress(idx_file(name)), mtime=1) for name in source.files}
    Path("package").write_bytes(tar(packed))
    source = replace(source, files={name: (name, hashlib.sha256(packed[name]).hexdigest()) for name in packed})
    source.download_to_cache(Path("package"))
    before = scenario_hash(scenario("fashion-mnist"))
    assert not source.download_to_cache(source="publisher")
    source.download_to_cache(Path("served"))
    assert scenario_hash(scenario("fashion-mnist")) == before


@pytest.mark.parametrize(
    ("words", "variable", "key"),
    [
        (["cifar10"], "packages", "--source publisher"),
        (["letter", "--source", "publisher"], "packages", "--source"),
        (["cifar10", "--source", "web"], "packages", "--source"),
        (["cifar10"], "web", "FEDSIM_DATA_SOURCE"),
    ],
)
@pytest.mark.needs("openssl")
def test_a_source_that_does_not_exist_is_rejected(
    words: list[str],
    variable: str,
    key: str,
    server: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    published("cifar10", server, monkeypatch)
    monkeypatch.setenv("FEDSIM_DATA_SOURCE", variable)
    assert main(["data", "get", *words]) == 2
    assert key in capsys.readouterr().err
    assert not REQUESTS
