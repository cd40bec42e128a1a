"""Checks the endpoints and credentials that `connect` was given."""

import ipaddress
import os
import re
import ssl
from collections.abc import Iterable
from pathlib import Path

import grpc

from .errors import Invalid

File = str | os.PathLike[str]

_ADDRESS = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9_.-]+):([0-9]{1,5})")
_TOKEN = re.compile(r"[!-~]+")


def addresses(endpoints: str | Iterable[str]) -> list[str]:
    given = endpoints.split(",") if isinstance(endpoints, str) else endpoints
    found = list(dict.fromkeys(str(address).strip() for address in given))
    if not found:
        raise Invalid("endpoints must not be empty")
    for address in found:
        if not is_address(address):
            # A URL may contain a password.
            shown = f"...@{address.rpartition('@')[2]}" if "@" in address else address
            raise Invalid(f"an endpoint must have the form HOST:PORT, got {shown!r}")
    return found


def is_address(text: str) -> bool:
    match = _ADDRESS.fullmatch(text)
    return match is not None and 0 < int(match[2]) < 2**16


def is_loopback(address: str) -> bool:
    host = address.rpartition(":")[0].strip("[]").rstrip(".").lower()
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        return host == "localhost" or host.endswith(".localhost")
    mapped = ip.ipv4_mapped if isinstance(ip, ipaddress.IPv6Address) else None
    return (mapped or ip).is_loopback


def credentials(ca: File | None, cert: File | None, key: File | None) -> grpc.ChannelCredentials:
    """Loads the files first, because gRPC would only log that one is unusable."""
    if (cert is None) != (key is None):
        raise Invalid("cert and key must be given together")
    for name, file in (("ca", ca), ("cert", cert), ("key", key)):
        # The errors below repeat the path, which must not reveal a private key.
        if not isinstance(file, str | os.PathLike | None) or "-----BEGIN" in str(file):
            raise Invalid(f"{name} must be the path of a PEM file, not its contents")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        if ca is not None:
            context.load_verify_locations(Path(ca))
    except OSError as error:
        raise Invalid(f"cannot load CA certificates from {str(ca)!r}: {error}") from None
    try:
        if cert is not None and key is not None:
            context.load_cert_chain(cert, key, password="")
    except OSError as error:
        files = f"{str(cert)!r} with the key {str(key)!r}"
        raise Invalid(f"cannot load the certificate {files}: {error}") from None
    pems = [None if file is None else Path(file).read_bytes() for file in (ca, key, cert)]
    return grpc.ssl_channel_credentials(*pems)


def authorization(token: str | None, *, may_send: bool) -> tuple[tuple[str, str], ...]:
    if token is None:
        return ()
    if not isinstance(token, str) or not _TOKEN.fullmatch(token.strip()):
        raise Invalid("token must be a non-empty str of ASCII characters without spaces")
    if not may_send:
        raise Invalid(
            "without TLS, the token could be read on the network; "
            "pass ca=... or tls=True, or accept the risk with allow_token_without_tls=True"
        )
    return (("authorization", f"Bearer {token.strip()}"),)
