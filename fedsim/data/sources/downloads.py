"""Download a dataset's official files by HTTPS, verify their checksums, and unpack them."""

from __future__ import annotations

import gzip
import os
import shutil
import ssl
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from http import HTTPStatus
from pathlib import Path

from fedsim.core import ScenarioError
from fedsim.data.sources.archives import compute_checksum, extract_files

_TIMEOUT_S = 30
RETRIES = 3
RETRY_BACKOFF_S = 2.0
"""A request is repeated at once, and then after two and four times this pause."""


@dataclass(frozen=True)
class DatasetFileDownload:
    """One file to download from a dataset's publisher, with its mirrors and its checksum.

    Attributes
    ----------
    name : the file's name.
    mirrors : the addresses of the folders that hold it, in the order in which they are tried.
    checksum : the expected checksum in the form `algorithm:hash`.
    members : for an archive, the files to extract. It maps each output file name to a path inside the archive.
    gunzip : whether the file is stored decompressed, without `.gz`.
    """

    name: str
    mirrors: Sequence[str]
    checksum: str
    members: Mapping[str, str] = field(default_factory=dict)
    gunzip: bool = False

    @property
    def unpacked_file_names(self) -> tuple[str, ...]:
        """The names of the files that result from unpacking this download."""
        return tuple(self.members) or (self.name.removesuffix(".gz") if self.gunzip else self.name,)

    def has_valid_checksum(self, file: Path) -> bool:
        """Return whether a local file has the checksum that is expected for this dataset download."""
        algorithm, _, expected = self.checksum.partition(":")
        return compute_checksum(file, algorithm) == expected

    def explain_wrong_checksum(self, file: Path) -> str:
        """Return why a user's copy is refused, and where the original is."""
        with file.open("rb") as stream:
            start = stream.read(4096)
        is_windows_text = b"\r\n" in start and start.isascii()
        cause = "; it has Windows line ends, and may have gained a header" if is_windows_text else ""
        origin = f"; get the original from {self.mirrors[0]}{self.name}" if self.mirrors else ""
        return f"has the wrong checksum, so it is not the publisher's unchanged file{cause}{origin}"

    def fetch(self, folder: Path) -> Path:
        """Download one file of a dataset into a folder, unless it is already there, and return its path.

        A dropped download is continued where it stopped, also by a later call.

        Raises
        ------
        ScenarioError : no mirror delivers a file with the right checksum.
        """
        file = folder / self.name
        partial = folder / f"{self.name}.part"
        if file.exists() and self.has_valid_checksum(file):
            return file
        folder.mkdir(parents=True, exist_ok=True)
        failures = []
        for url in (mirror + self.name for mirror in self.mirrors):
            try:
                self._download_and_verify(url, partial)
                return partial.replace(file)
            except OSError as error:  # This includes all errors of `requests`.
                failures.append(f"{url}: {_describe_root_cause(error)}")
        kept = "; repeat the command to continue it" if _get_size(partial) else ""
        raise ScenarioError(f"the download failed ({'; '.join(failures)}){kept}")

    def _download_and_verify(self, url: str, partial: Path) -> None:
        # What an earlier command or another mirror left may be damaged, so a continued download gets a second chance.
        for _ in range(2 if partial.exists() else 1):
            _download(url, partial)
            if self.has_valid_checksum(partial):
                return
            partial.unlink()
        raise OSError("the file has the wrong checksum")

    def unpack(self, file: Path, into: Path) -> None:
        """Unpack or copy a downloaded file, whose checksum has been verified, into the folder `into`."""
        if self.members:
            extract_files(file, self.members, into)
            return
        with (
            gzip.open(file) if self.gunzip else open(file, "rb") as stream,
            open(into / self.unpacked_file_names[0], "wb") as out,
        ):
            shutil.copyfileobj(stream, out)


def _download(url: str, partial: Path) -> None:
    """Complete the file `partial`. Continue after a dropped connection, but not after a server's silence."""
    import requests

    stalls = 0
    while True:
        before = _get_size(partial)
        try:
            return _download_rest(url, partial)
        except (requests.ConnectionError, requests.exceptions.ChunkedEncodingError) as error:
            if _get_size(partial) > before:
                stalls = 0
                continue
            is_cut = isinstance(error, requests.exceptions.ChunkedEncodingError)
            if stalls == RETRIES or not (is_cut or isinstance(_find_root_cause(error), ConnectionResetError)):
                raise
            time.sleep(RETRY_BACKOFF_S * 2**stalls if stalls else 0)
            stalls += 1


def _locate_certificates() -> str | bool:
    """Trust what Python does, which includes SSL_CERT_FILE. With True, `requests` reads its own variables and list."""
    if os.environ.get("REQUESTS_CA_BUNDLE") or os.environ.get("CURL_CA_BUNDLE"):
        return True
    return ssl.get_default_verify_paths().cafile or True


def _download_rest(url: str, partial: Path) -> None:
    import requests
    from tqdm import tqdm
    from urllib3 import Retry

    have = _get_size(partial)
    # A range counts the bytes of the encoded content, so the server must not compress it.
    headers = {"Accept-Encoding": "identity"} | ({"Range": f"bytes={have}-"} if have else {})
    retry = Retry(
        total=RETRIES,
        # A machine without internet should go on to the next source at once.
        connect=RETRIES if have else 0,
        read=False,
        other=0,
        status_forcelist=(408, 429, *range(500, 600)),
        backoff_factor=RETRY_BACKOFF_S,
        respect_retry_after_header=False,
        raise_on_status=False,
    )
    with requests.Session() as session:
        for scheme in ("http://", "https://"):
            session.mount(scheme, requests.adapters.HTTPAdapter(max_retries=retry))
        with session.get(
            url, headers=headers, stream=True, timeout=_TIMEOUT_S, verify=_locate_certificates()
        ) as response:
            if have and response.status_code == HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:
                return
            response.raise_for_status()
            if response.status_code != HTTPStatus.PARTIAL_CONTENT:
                have = 0
            length = response.headers.get("Content-Length", "")
            total = have + int(length) if length.isdecimal() else None
            progress = tqdm(total=total, initial=have, ncols=79, unit="B", unit_scale=True)
            with progress, open(partial, "ab" if have else "wb") as out:
                for chunk in response.iter_content(1 << 16):
                    progress.update(out.write(chunk))


def _get_size(file: Path) -> int:
    return file.stat().st_size if file.exists() else 0


def _find_root_cause(error: BaseException) -> BaseException:
    while (inner := error.__cause__ or error.__context__) is not None:
        error = inner
    return error


def _describe_root_cause(error: BaseException) -> str:
    """Return the innermost message of a network error, such as "Connection refused"."""
    cause = _find_root_cause(error)
    text = str(getattr(cause, "strerror", None) or cause)
    if isinstance(cause, ssl.SSLCertVerificationError):
        return f"{text}; if a proxy signs your traffic, set SSL_CERT_FILE or REQUESTS_CA_BUNDLE to its certificate"
    return text
