"""The pytest fixtures for `holdfast.testing`.

pytest loads this module in every run. It is outside the package `holdfast`, so that a run which
uses none of the fixtures does not import gRPC.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from holdfast import Client
    from holdfast.testing import Keyspace, Server


@pytest.fixture(scope="session")
def holdfast_server() -> Iterator[Server]:
    """The server of this test process. Override this fixture to choose the binary."""
    from holdfast.testing import Server

    with Server() as server:
        yield server


@pytest.fixture
def holdfast_keyspace(
    holdfast_server: Server, request: pytest.FixtureRequest
) -> Iterator[Keyspace]:
    """An empty keyspace of four ranges. If the test fails, the server's log is shown."""
    earlier = len(holdfast_server.log())
    with holdfast_server.keyspace() as keyspace:
        yield keyspace
        request.node.add_report_section("teardown", "holdfastd", holdfast_server.log()[earlier:])


@pytest.fixture
def holdfast_client(holdfast_keyspace: Keyspace) -> Iterator[Client]:
    """A synchronous client of `holdfast_keyspace`."""
    with holdfast_keyspace.connect() as client:
        yield client
