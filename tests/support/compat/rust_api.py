"""Compares the signatures of the published crates: rust_api.py RELEASED_DIR CURRENT_DIR

The directories hold rustdoc's JSON from one compiler. cargo-semver-checks neither compares types nor follows re-exports
between crates, so this program does both. It requires equal signatures, because even a more general one can break type
inference. Types are compared by name, so that they can move between private modules.
"""

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

CRATES = ["mainstem_protocol", "mainstem_client"]
# Programs cannot name these traits on stable Rust.
UNSTABLE_TRAITS = {"Freeze", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin"}

Facts = Iterator[tuple[str, str]]


def show(value: Any) -> str:
    """Formats a type or a signature without item IDs and module paths."""
    if isinstance(value, list):
        return f"[{', '.join(map(show, value))}]"
    if not isinstance(value, dict):
        return str(value)
    if "path" in value:
        return str(value["path"].split("::")[-1]) + show(value["args"] or "")
    if len(value) == 1 and value.keys() <= {"resolved_path", "angle_bracketed", "type", "generic", "primitive"}:
        return show(*value.values())
    return "{" + ", ".join(f"{key}: {show(part)}" for key, part in value.items() if part) + "}"


def is_hidden(item: Any) -> bool:
    return "doc(hidden)" in str(item["attrs"])


class Crate:
    def __init__(self, file: Path, crates: dict[str, "Crate"]) -> None:
        document = json.loads(file.read_text())
        self.index, self.paths, self.crates = document["index"], document["paths"], crates
        self.root = self.index[str(document["root"])]
        self.ids = {(entry["kind"], tuple(entry["path"])): key for key, entry in self.paths.items()}

    def items(self, ids: list[int]) -> list[Any]:
        return [self.index[str(key)] for key in ids]

    def public(self, ids: list[int]) -> list[Any]:
        return [item for item in self.items(ids) if item["visibility"] in ("public", "default") and not is_hidden(item)]

    def members(self, path: str, ids: list[int]) -> Facts:
        items = self.public(ids)
        # Glob imports come first, because other items shadow them.
        for item in sorted(items, key=lambda item: not item["inner"].get("use", {}).get("is_glob")):
            if use := item["inner"].get("use"):
                yield from self.export(path if use["is_glob"] else f"{path}::{use['name']}", str(use["id"]))
            elif item["name"]:
                yield from self.describe(f"{path}::{item['name']}", item)

    def export(self, path: str, key: str) -> Facts:
        if key in self.index:
            yield from self.describe(path, self.index[key])
        elif other := self.crates.get((entry := self.paths[key])["path"][0]):
            yield from other.export(path, other.ids[entry["kind"], tuple(entry["path"])])
        else:
            yield path, "::".join(entry["path"])

    def parts(self, path: str, item: Any, ids: list[int]) -> Facts:
        """Describes fields or variants. If a program can list them all, none may be added."""
        yield from self.members(path, ids)
        if "non_exhaustive" not in item["attrs"] and len(self.public(ids)) == len(ids):
            yield f"{path} (exhaustive)", show(sorted(part["name"] for part in self.items(ids)))

    def implementations(self, path: str, ids: list[int]) -> Facts:
        for block in (item["inner"]["impl"] for item in self.items(ids) if not is_hidden(item)):
            trait, bounds = show(block["trait"]), show(block["generics"])
            if not block["trait"]:
                yield from ((name, f"{fact} in impl{bounds}") for name, fact in self.members(path, block["items"]))
            elif not (block["blanket_impl"] or block["is_negative"] or trait in UNSTABLE_TRAITS):
                name = f"{path} (impl {trait} for {show(block['for'])})"
                yield name, bounds
                types = [item["id"] for item in self.items(block["items"]) if "assoc_type" in item["inner"]]
                yield from self.members(name, types)

    def describe(self, path: str, item: Any) -> Facts:
        [(kind, inner)] = item["inner"].items()
        signature = inner
        if kind == "module":
            signature = ""
            yield from self.members(path, inner["items"])
        elif kind == "macro":
            signature = ""
        elif kind == "function":
            inputs = [parameter_type for _, parameter_type in inner["sig"]["inputs"]]
            signature = [inner["header"], inner["generics"], inputs, inner["sig"]["output"]]
        elif kind in ("constant", "assoc_const", "static"):
            signature = inner["type"]
        elif kind == "trait":
            signature = {key: inner[key] for key in ("generics", "bounds", "is_unsafe", "is_dyn_compatible")}
            yield from self.members(path, inner["items"])
            items = self.items(inner["items"])
            required = [one["name"] for one in items if not one["inner"].get("function", {}).get("has_body")]
            yield f"{path} (required items)", show(sorted(required))
        elif kind == "enum":
            signature = inner["generics"]
            yield from self.parts(path, item, inner["variants"])
        elif kind in ("struct", "variant"):
            signature = [inner.get("generics"), inner.get("discriminant")]
            [fields] = inner["kind"].values() if isinstance(inner["kind"], dict) else [[]]
            yield from self.parts(path, item, fields["fields"] if isinstance(fields, dict) else fields)
        if kind in ("enum", "struct"):
            yield from self.implementations(path, inner["impls"])
        yield f"{path} ({kind})", show(signature)


def load(directory: str) -> dict[str, str]:
    crates: dict[str, Crate] = {}
    for name in CRATES:
        crates[name] = Crate(Path(directory, f"{name}.json"), crates)
    return dict(fact for name, crate in crates.items() for fact in crate.describe(name, crate.root))


def main() -> int:
    old, new = map(load, sys.argv[1:])
    changed = sorted(name for name in old if new.get(name) != old[name])
    for name in changed:
        print(f"{name}\n  was: {old[name]}\n  now: {new[name]}" if name in new else f"{name} is missing")
    print(f"Rust: {len(changed)} of {len(old)} released signatures have changed")
    return bool(changed)


if __name__ == "__main__":
    sys.exit(main())
