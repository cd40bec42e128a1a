"""Regenerates src/holdfast/_proto from the repository's proto/. Run it with `./check generate`."""

import re
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
PROTO = HERE.parents[1] / "proto"
PACKAGE = HERE / "src" / "holdfast" / "_proto"
FILES = ("common", "kv", "session", "backup", "cluster")


def generate() -> dict[str, str]:
    """Returns the text of each generated file by its name."""
    with tempfile.TemporaryDirectory() as out:
        protoc = [sys.executable, "-m", "grpc_tools.protoc", f"-I{PROTO}"]
        sources = [f"holdfast/v1/{name}.proto" for name in FILES]
        subprocess.run([*protoc, f"--python_out={out}", f"--pyi_out={out}", *sources], check=True)
        paths = Path(out, "holdfast", "v1").iterdir()
        return {path.name: _relocate(path.read_text()) for path in paths}


def _relocate(text: str) -> str:
    """Moves a module from `holdfast.v1`, where protoc expects it, to the private package."""
    text = text.replace("from holdfast.v1 import", "from holdfast._proto import")
    return re.sub(r"'holdfast\.v1\.(\w+_pb2)'", r"'holdfast._proto.\1'", text)


if __name__ == "__main__":
    for name, text in generate().items():
        (PACKAGE / name).write_text(text)
