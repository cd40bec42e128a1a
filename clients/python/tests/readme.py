"""Runs the examples of the README. As a script, it tests the installed package."""

import re
from importlib import resources
from pathlib import Path

from cluster import running

README = Path(__file__).resolve().parents[1] / "README.md"
ENDPOINTS = "127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403"


def run_examples(addresses):
    program = "\n".join(re.findall(r"^```python\n(.*?)^```", README.read_text(), re.M | re.S))
    assert program.count(ENDPOINTS) == 1
    exec(compile(program.replace(ENDPOINTS, ",".join(addresses)), "README.md", "exec"), {})


if __name__ == "__main__":
    package = resources.files("holdfast")
    assert "site-packages" in str(package), f"{package} is not an installed package"
    assert package.joinpath("py.typed").is_file()
    with running(nodes=1) as cluster:
        run_examples(cluster.addresses)
