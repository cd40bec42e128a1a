"""Usage: reachable.py RELEASED CURRENT

Rewrites two directories of rustdoc's JSON so that cargo-semver-checks compares only what a user of
the released SDK can reach. Prints the crates to compare.
"""

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

SDK = "holdfast_client"
# The keys whose values are IDs of other items.
LINKS = {"id", "items", "impls", "fields", "variants", "tuple"}

Crates = dict[str, Any]


def links(node: object, key: str = "") -> Iterator[int]:
    """Yields the IDs of the members of an item, and of the types in its signature."""
    if isinstance(node, dict):
        for name, value in node.items():
            yield from links(value, name)
    elif isinstance(node, list):
        for value in node:
            yield from links(value, key)
    elif isinstance(node, int) and key in LINKS:
        yield node


def reachable(crates: Crates) -> set[tuple[str, int]]:
    """Returns the crate and ID of each item to which the public items of the SDK lead."""
    definitions = {
        (entry["kind"], *entry["path"]): (name, int(number))
        for name, crate in crates.items()
        for number, entry in crate["paths"].items()
        if entry["crate_id"] == 0
    }
    found: set[tuple[str, int]] = set()
    pending = [(SDK, crates[SDK]["root"])]
    while pending:
        name, number = pending.pop()
        item = crates[name]["index"].get(str(number))
        entry = crates[name]["paths"].get(str(number))
        if entry and entry["crate_id"] != 0:
            if entry["path"][0].startswith("holdfast_"):
                pending.append(definitions[(entry["kind"], *entry["path"])])
        elif item and item["visibility"] in ("public", "default") and (name, number) not in found:
            found.add((name, number))
            if not item["inner"].get("impl", {}).get("blanket_impl"):
                pending.extend((name, link) for link in links(item["inner"]))
    return found


def hide_internals(crates: Crates) -> set[str]:
    """Hides the items that the SDK does not expose. Returns the crates with exposed items."""
    exposed = reachable(crates)
    for name, crate in crates.items():
        for item in crate["index"].values():
            if (name, item["id"]) not in exposed and not {"module", "use"} & item["inner"].keys():
                item["attrs"].append({"other": "#[doc(hidden)]"})
    return {name for name, _ in exposed}


def allow_protocol_additions(crates: Crates) -> None:
    """Lets protobuf messages gain fields and variants, which is how the protocol evolves."""
    for item in crates["holdfast_wire"]["index"].values():
        if {"struct", "enum"} & item["inner"].keys() and "/generated/" in item["span"]["filename"]:
            item["attrs"].append("non_exhaustive")


def main() -> None:
    """Rewrites both directories in place."""
    released, current = map(Path, sys.argv[1:])
    for directory in (released, current):
        crates = {path.stem: json.loads(path.read_bytes()) for path in directory.glob("*.json")}
        allow_protocol_additions(crates)
        if directory == released:
            print(*sorted(hide_internals(crates)))
        for name, crate in crates.items():
            (directory / f"{name}.json").write_text(json.dumps(crate))


if __name__ == "__main__":
    main()
