"""Compatibility with the released versions of this SDK; see tests/released/README.md."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from cluster import running

CURRENT = Path(__file__).resolve().parents[1]
ARCHIVES = sorted((CURRENT.parents[1] / "tests" / "released").glob("sdks-*.tar.gz"))
assert ARCHIVES


@pytest.fixture(scope="module", params=ARCHIVES, ids=lambda archive: archive.name)
def released(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("released")
    subprocess.run(["tar", "-xzf", request.param, "-C", directory], check=True)
    return directory / "clients" / "python"


def python(sdk: Path, directory: Path, *arguments: str) -> str:
    """Runs Python in `directory` with the package of `sdk`, and returns its output."""
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=directory,
        env={**os.environ, "PYTHONPATH": str(sdk / "src")},
        capture_output=True,
        text=True,
        timeout=300,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_released_interface_is_there(released: Path) -> None:
    before, now = (
        set(python(sdk, CURRENT, "tests/surface.py").splitlines()) for sdk in (released, CURRENT)
    )
    assert "Client.put takes ttl=None" in before
    assert sorted(before - now) == []


@pytest.mark.usefixtures("binary")
def test_released_examples_run_with_the_current_sdk(released: Path) -> None:
    with running(nodes=1) as cluster:
        program = f"import readme; readme.run_examples({cluster.addresses})"
        python(CURRENT, released / "tests", "-c", program)


@pytest.mark.usefixtures("binary")
def test_released_sdk_works_with_the_current_server(released: Path) -> None:
    tests = ["tests/test_cluster.py", "-k", "not node_fails and not 10_mib"]
    assert python(released, released, "-m", "pytest", *tests).endswith(" 0 failed, 0 skipped\n")
