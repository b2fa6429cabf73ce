"""Reports the changes to the Python package that break programs: python_api.py RELEASED_DIR CURRENT_DIR"""

import sys
from collections.abc import Iterator
from typing import Any

import griffe

# The other modules are internal, although their names have no underscore. The protocol's tests cover `mainstem.v1`.
PUBLIC_MODULES = {"aio", "pytest_plugin", "testing"}
# These describe keyword arguments of public methods.
KEYWORD_BASE = "TypedDict"


def load(directory: str) -> Any:
    package = griffe.load("mainstem", search_paths=[directory], try_relative_path=False, allow_inspection=False)
    for name, module in package.modules.items():
        if not module.is_alias:
            module.public = name in PUBLIC_MODULES
    return package


def facts(package: Any) -> Iterator[str]:
    """Yields the properties that griffe does not compare."""
    for module in (member for member in package.members.values() if not member.is_alias and member.is_module):
        for cls in (member for member in module.members.values() if not member.is_alias and member.is_class):
            if any(KEYWORD_BASE in map(str, base.bases) for base in [cls, *cls.mro()]):
                yield from (f"{cls.name} has the keyword {name}" for name in cls.all_members)
    for module in (package, *(package[name] for name in PUBLIC_MODULES & package.members.keys())):
        for cls in (module[name] for name in module.exports or () if module[name].is_class):
            for name, member in cls.all_members.items():
                if member.is_function and not name.startswith("_"):
                    yield f"{cls.path}.{name} is {'async' if 'async' in member.labels else 'not async'}"


def is_initialiser(breakage: Any) -> bool:
    """griffe reports any edit of the expression that `__init__` assigns to an attribute."""
    return breakage.kind is griffe.BreakageKind.ATTRIBUTE_CHANGED_VALUE and breakage.obj.labels == {
        "instance-attribute"
    }


def main() -> int:
    old, new = map(load, sys.argv[1:])
    changes = [change.explain() for change in griffe.find_breaking_changes(old, new) if not is_initialiser(change)]
    changes += sorted(f"no longer true: {fact}" for fact in set(facts(old)) - set(facts(new)))
    print(*changes, f"Python: {len(changes)} breaking changes", sep="\n")
    return bool(changes)


if __name__ == "__main__":
    sys.exit(main())
