"""Checks the arguments of `connect`, and reads the credentials whenever they are needed."""

import ipaddress
import os
import re
import ssl
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path

import grpc

from ._runtime import Metadata, Options
from .errors import Invalid

File = str | os.PathLike[str]
Token = str | Callable[[], str | Awaitable[str]]
Pems = tuple[bytes | None, ...]
Target = tuple[str, grpc.ChannelCredentials | None, Options]

_ADDRESS = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9_.-]+):([0-9]{1,5})")
_TOKEN = re.compile(r"[!-~]+")
_KEYSPACE = re.compile(r"[^\ud800-\udfff]+")
_RESPONSE_BYTES_MAX = 128 << 20
_PING_INTERVAL_MS = 2000
_PING_TIMEOUT_MS = 4000
_OPTIONS: Options = (
    ("grpc.max_receive_message_length", _RESPONSE_BYTES_MAX),
    # Only the SDK knows whether a request may be sent again.
    ("grpc.enable_retries", 0),
    ("grpc.service_config_disable_resolution", 1),
    ("grpc.keepalive_time_ms", _PING_INTERVAL_MS),
    ("grpc.keepalive_timeout_ms", _PING_TIMEOUT_MS),
    ("grpc.http2.ping_timeout_ms", _PING_TIMEOUT_MS),
    ("grpc.http2.max_pings_without_data", 0),
    # By default, gRPC would ignore a restarted node for up to two minutes.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1000),
    ("grpc.dns_min_time_between_resolutions_ms", 1000),
    # A new channel must make a new connection.
    ("grpc.use_local_subchannel_pool", 1),
)


class Tls:
    """The TLS files, which may be replaced while the client runs."""

    def __init__(self, ca: File | None, cert: File | None, key: File | None) -> None:
        if (cert is None) != (key is None):
            raise Invalid("cert and key must be given together")
        for name, file in (("ca", ca), ("cert", cert), ("key", key)):
            # Errors repeat the path, which must not reveal a private key.
            if not isinstance(file, str | os.PathLike | None) or "-----BEGIN" in str(file):
                raise Invalid(f"{name} must be the path of a PEM file, not its contents")
        # The program may change its directory later.
        self._files = [None if file is None else Path(file).absolute() for file in (ca, key, cert)]
        self._checked: Pems = ()
        self.read()

    def read(self) -> Pems:
        """Returns the CAs, the key and the certificate. Raises `Invalid` if they are unusable."""
        try:
            pems = tuple(None if file is None else file.read_bytes() for file in self._files)
        except OSError as error:
            self._check()
            raise Invalid(f"cannot read a TLS file: {error}") from None
        if pems != self._checked:
            self._check()
            self._checked = pems
        return pems

    def _check(self) -> None:
        """Loads the files, because gRPC would only log that one is unusable."""
        ca, key, cert = self._files
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        try:
            if ca is not None:
                context.load_verify_locations(ca)
        except OSError as error:
            raise Invalid(f"cannot load CA certificates from {str(ca)!r}: {error}") from None
        try:
            if cert is not None:
                context.load_cert_chain(cert, key, password="")
        except OSError as error:
            files = f"{str(cert)!r} with the key {str(key)!r}"
            raise Invalid(f"cannot load the certificate {files}: {error}") from None


@dataclass(frozen=True)
class Config:
    addresses: list[str]
    tls: Tls | None
    server_name: str | None
    token: Token | None = field(repr=False)
    endpoints_only: bool

    def target(self, address: str, pems: Pems) -> Target:
        """Returns the arguments for a new channel."""
        options = list(_OPTIONS)
        if is_loopback(address):
            options.append(("grpc.enable_http_proxy", 0))
        if self.server_name is not None:
            options.append(("grpc.ssl_target_name_override", self.server_name))
        credentials = grpc.ssl_channel_credentials(*pems) if pems else None
        # Without the scheme, gRPC would take a host called `unix` for one.
        return f"dns:///{address}", credentials, options


def parse(
    endpoints: str | Iterable[str],
    tls: bool,
    ca: File | None,
    cert: File | None,
    key: File | None,
    server_name: str | None,
    token: Token | None,
    allow_token_without_tls: bool,
    endpoints_only: bool,
) -> Config:
    tls = tls or any(option is not None for option in (ca, cert, key, server_name))
    files = Tls(ca, cert, key) if tls else None
    if token is not None and not callable(token):
        authorization(token)
    if token is not None and not tls and not allow_token_without_tls:
        raise Invalid(
            "without TLS, the token could be read on the network; "
            "pass ca=... or tls=True, or accept the risk with allow_token_without_tls=True"
        )
    return Config(addresses(endpoints), files, server_name, token, endpoints_only)


def keyspace(name: str) -> str:
    if not isinstance(name, str) or not _KEYSPACE.fullmatch(name):
        raise Invalid(f"keyspace must be a non-empty str, got {name!r}")
    return name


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


def authorization(token: object) -> Metadata:
    if not isinstance(token, str) or not _TOKEN.fullmatch(token.strip()):
        raise Invalid("token must be a non-empty str of ASCII characters without spaces")
    return (("authorization", f"Bearer {token.strip()}"),)
