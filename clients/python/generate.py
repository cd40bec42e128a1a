"""Regenerates src/holdfast/v1 from the repository's proto/. Run it with `./check generate`."""

import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
PROTO = HERE.parents[1] / "proto"
PACKAGE = HERE / "src" / "holdfast" / "v1"


def generate() -> dict[str, str]:
    """Returns the text of each generated file by its name."""
    sources = sorted(PROTO.glob("holdfast/v1/*.proto"))
    with_services = [source for source in sources if "\nservice " in source.read_text()]
    with tempfile.TemporaryDirectory() as out:
        protoc = [sys.executable, "-m", "grpc_tools.protoc", f"-I{PROTO}"]
        subprocess.run([*protoc, f"--python_out={out}", f"--pyi_out={out}", *sources], check=True)
        subprocess.run([*protoc, f"--grpc_python_out={out}", *with_services], check=True)
        return {path.name: path.read_text() for path in Path(out, "holdfast", "v1").iterdir()}


if __name__ == "__main__":
    for name, text in generate().items():
        (PACKAGE / name).write_text(text)
