"""A download whose connection drops is continued. The publisher is a mock on the loopback interface."""

import datetime
import hashlib
import ipaddress
import socket
import ssl
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

import numpy as np
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from fedsim.core import ScenarioError
from fedsim.data.sources import downloads

CONTENT = np.random.default_rng(0).bytes(1 << 20)
PART = 1 << 17


class Publisher(BaseHTTPRequestHandler):
    """Follows the server's `script`: for each request, a status code or the number of bytes to send."""

    def do_GET(self):
        first = int(self.headers.get("Range", "bytes=0-")[6:-1]) if self.server.has_ranges else 0
        self.server.starts.append(first)
        status, count = self.server.script.pop(0) if self.server.script else (200, len(CONTENT))
        if status != 200 or first >= len(CONTENT):
            self.send_error(416 if status == 200 else status)
            return
        self.send_response(206 if first else 200)
        self.send_header("Content-Length", str(len(CONTENT) - first))
        self.end_headers()
        self.wfile.write(CONTENT[first : first + count])

    def log_message(self, *_):
        pass


@pytest.fixture
def server(tmp_path, monkeypatch):
    monkeypatch.setenv("no_proxy", "*")
    monkeypatch.setattr(downloads, "RETRY_BACKOFF_S", 0)
    with ThreadingHTTPServer(("127.0.0.1", 0), Publisher) as running:
        running.script, running.starts, running.has_ranges = [], [], True
        checksum = f"sha256:{hashlib.sha256(CONTENT).hexdigest()}"
        download = downloads.DatasetFileDownload("a.bin", [f"http://127.0.0.1:{running.server_port}/"], checksum)
        running.fetch = lambda: download.fetch(tmp_path).read_bytes()
        Thread(target=running.serve_forever, args=(0.01,), daemon=True).start()
        yield running
        running.shutdown()


def test_a_download_is_continued_as_long_as_it_makes_progress(server, tmp_path):
    server.script = [(200, PART)] * 5 + [(503, 0)]
    assert server.fetch() == CONTENT
    assert server.starts == [PART * k for k in (0, 1, 2, 3, 4, 5, 5)]
    assert [path.name for path in tmp_path.iterdir()] == ["a.bin"]


def test_a_server_without_ranges_starts_again(server):
    server.script, server.has_ranges = [(200, PART)], False
    assert server.fetch() == CONTENT


@pytest.mark.parametrize(("status", "attempts"), [(503, 4), (404, 1)])
def test_the_next_command_continues_a_failed_download(server, status, attempts):
    server.script = [(200, PART)] + [(status, 0)] * attempts
    with pytest.raises(ScenarioError, match=str(status)):
        server.fetch()
    assert server.fetch() == CONTENT
    assert server.starts == [0] + [PART] * (attempts + 1)


@pytest.mark.parametrize("left", [b"damaged", CONTENT, CONTENT + b"x"], ids=["damaged", "complete", "too long"])
def test_any_leftover_leads_to_the_right_file(server, tmp_path, left):
    (tmp_path / "a.bin.part").write_bytes(left)
    assert server.fetch() == CONTENT


def test_a_download_that_breaks_before_its_first_block_is_tried_again(server):
    server.script = [(200, 100)] * downloads.RETRIES
    assert server.fetch() == CONTENT


def test_a_silent_server_is_asked_once(tmp_path, monkeypatch):
    monkeypatch.setenv("no_proxy", "*")
    monkeypatch.setattr(downloads, "_TIMEOUT_S", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        download = downloads.DatasetFileDownload("a.bin", [f"http://127.0.0.1:{silent.getsockname()[1]}/"], "md5:0")
        with pytest.raises(ScenarioError, match="timed out"):
            download.fetch(tmp_path)
        silent.setblocking(False)
        silent.accept()[0].close()
        with pytest.raises(BlockingIOError):
            silent.accept()


def write_certificate(path):
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=127.0.0.1")
    now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(1)
    address = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))])
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now - day, now + day)
    pem = serialization.Encoding.PEM
    certificate = builder.add_extension(address, critical=False).sign(key, hashes.SHA256()).public_bytes(pem)
    path.write_bytes(
        certificate + key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )


def test_a_download_trusts_ssl_cert_file(tmp_path, monkeypatch):
    monkeypatch.setenv("no_proxy", "*")
    for name in ("REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE"):
        monkeypatch.delenv(name, raising=False)
    write_certificate(tmp_path / "own.pem")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "own.pem")
    with ThreadingHTTPServer(("127.0.0.1", 0), Publisher) as running:
        running.script, running.starts, running.has_ranges = [], [], True
        running.socket = context.wrap_socket(running.socket, server_side=True)
        Thread(target=running.serve_forever, args=(0.01,), daemon=True).start()
        checksum = f"sha256:{hashlib.sha256(CONTENT).hexdigest()}"
        download = downloads.DatasetFileDownload("a.bin", [f"https://127.0.0.1:{running.server_port}/"], checksum)
        with pytest.raises(ScenarioError, match="SSL_CERT_FILE"):
            download.fetch(tmp_path)
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "own.pem"))
        assert download.fetch(tmp_path).read_bytes() == CONTENT
        running.shutdown()
