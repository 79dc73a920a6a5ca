"""Reduces JSON to its shape, compares shapes, and stores them as text."""

import re
from collections import defaultdict

# The types that have appeared at each path, such as {".topics[].bytes": {"integer", "null"}}.
Shape = dict[str, set[str]]

TYPE_NAMES = {
    dict: "object",
    list: "array",
    str: "string",
    int: "integer",
    float: "float",
    bool: "boolean",
    type(None): "null",
}
# Any other key is the name of something, such as a setting or a node. Those are merged as `*`.
FIELD_NAME = re.compile(r"[a-zA-Z_]\w*")


def add(shape: Shape, value: object, path: str = "$") -> None:
    shape.setdefault(path, set()).add(TYPE_NAMES[type(value)])
    if isinstance(value, list):
        for item in value:
            add(shape, item, f"{path}.[]")
    elif isinstance(value, dict):
        for key, item in value.items():
            add(shape, item, f"{path}.{key if FIELD_NAME.fullmatch(key) else '*'}")


def differences(expected: Shape, actual: Shape) -> dict[str, str]:
    """Returns what a reader of the expected shape would miss. Nulls and keys may be added."""
    found = {}
    for path, types in expected.items():
        wanted = types - {"null"}
        if path not in actual:
            if path.rpartition(".")[0] in actual or path == "$":
                found[path] = "is missing"
            continue
        present = actual[path] - {"null"}
        if wanted and present != wanted:
            found[path] = f"is {'|'.join(sorted(present)) or 'always null'}, not {'|'.join(wanted)}"
    return found


def to_text(shapes: dict[str, Shape]) -> str:
    """Writes each sample's name, and below it one line for the values in each container."""
    lines = []
    for name, shape in shapes.items():
        children = defaultdict(list)
        containers = {path.rpartition(".")[0] for path in shape}
        for path, types in sorted(shape.items()):
            parent, _, key = path.rpartition(".")
            # Whether a key is also null at times depends on timing.
            names = "|".join(sorted(types - {"null"})) or "null"
            if path not in containers or "|" in names:
                children[parent].append(f"{key}:{names}")
        lines.append(name)
        lines += [f"  {parent} {' '.join(keys)}" for parent, keys in children.items()]
    return "\n".join(lines) + "\n"


def from_text(text: str) -> dict[str, Shape]:
    shapes: dict[str, Shape] = {}
    shape: Shape = {}
    for line in text.splitlines():
        if not line.startswith("  "):
            shape = shapes[line] = {}
            continue
        parent, *keys = line[2:].split(" ")
        for key, types in (it.split(":") for it in keys):
            path = f"{parent}.{key}" if parent else key
            shape[path] = set(types.split("|"))
            while "." in path:
                path, _, key = path.rpartition(".")
                shape.setdefault(path, set()).add("array" if key == "[]" else "object")
    return shapes
