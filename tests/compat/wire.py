"""The calling convention of the recorded clients and differential_functions.py, on top of `dcache_support.Client`.

These scripts compare error replies as text. New tests use `Client` directly.
"""

import os
import ssl

from dcache_support import Client, ReplyError


class Error(str):
    """An error reply."""


class Wire(Client):
    """A client that returns error replies as `Error`. It uses TLS if `TLS_CA` names the CA certificate."""

    def __init__(self, address):
        tls = ssl.create_default_context(cafile=os.environ["TLS_CA"]) if "TLS_CA" in os.environ else None
        super().__init__(address, timeout=10, tls=tls, decode=True)

    def __call__(self, *words):
        return self.pipeline(words)[0]

    def pipeline(self, *commands):
        return super().pipeline(commands, check=False)

    def read(self):
        reply = super().read()
        return Error(reply) if isinstance(reply, ReplyError) else reply


def info(text):
    """Returns the fields of an `INFO` reply."""
    return dict(line.split(":", 1) for line in text.split("\r\n") if ":" in line)
