"""Certificates for test servers."""

import ssl
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Self


@dataclass(frozen=True)
class Certificate:
    """The PEM files of a server's certificate, its private key, and the CA that signed it."""

    path: Path
    key: Path
    ca: Path

    @classmethod
    def create(cls, directory: Path, key_type: str = "ec") -> Self:
        """Creates a CA, and a certificate for 127.0.0.1 and localhost, in `directory`. Needs `openssl`.

        `key_type` is `ec` for P-256, or `rsa:BITS`.
        """
        certificate = cls(directory / "node.crt", directory / "node.key", directory / "ca.crt")
        ca_key = directory / "ca.key"

        _request(certificate.ca, ca_key, key_type, "-subj", "/CN=Test CA", "-addext", "keyUsage=critical,keyCertSign")
        _request(
            certificate.path, certificate.key, key_type, "-subj", "/CN=localhost", "-CA", certificate.ca, "-CAkey", ca_key,
            "-addext", "subjectAltName=IP:127.0.0.1,DNS:localhost", "-addext", "basicConstraints=critical,CA:FALSE",
        )
        return certificate

    def client_context(self) -> ssl.SSLContext:
        """Returns a context that trusts only this certificate's CA."""
        return ssl.create_default_context(cafile=self.ca)


def _request(path: Path, key: Path, key_type: str, *options: str | Path) -> None:
    key_options = ["-nodes", "-newkey", key_type, "-keyout", str(key)]
    if key_type == "ec":
        key_options += ["-pkeyopt", "ec_paramgen_curve:P-256"]

    subprocess.run(["openssl", "req", "-x509", *key_options, "-out", path, *options], capture_output=True, check=True)
