"""Write `fedsim/compat/added.json`: what the public classes have gained since the releases' snapshots."""

import inspect
import json
import warnings
from collections import defaultdict
from pathlib import Path

from fedsim.compat import tables
from tests.compat import surface


def list_public_classes():
    """Yield each class of each release as it is today, with the signatures of its members in that release."""
    for path in sorted(Path(__file__).parent.glob("releases/*/surface.json")):
        for name, members in json.loads(path.read_text())["python"].items():
            with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
                value = surface.resolve(name)
            if isinstance(value, type) and value.__module__.startswith("fedsim.") and len(members) > 1:
                yield value, members


def list_renamed(cls):
    for base in cls.__mro__:
        for old, new in tables.RENAMED.get(base.__module__, {}).items():
            if old.startswith(f"{base.__name__}.") and "(" not in old:
                yield from (old.partition(".")[2], new)


def count_parameters(text):
    return len(set(text.split()) - {"*"})


def find_added_members():
    """Return the added members by the class that first defines them. `name_clashes` handles the renamed ones."""
    added = defaultdict(set)
    for cls, before in list_public_classes():
        renamed = set(list_renamed(cls))
        for name, now in surface.describe(cls).items():
            owners = [base for base in cls.__mro__ if name in vars(base) and base.__module__.startswith("fedsim.")]
            if owners and name not in before and name not in renamed:
                added[owners[-1]].add(name)
            elif (
                owners
                and now
                and before.get(name)
                and inspect.isfunction(getattr(cls, name))
                and count_parameters(now) > count_parameters(before[name])
            ):
                added[owners[0]].add(f"{name}()")
    return added


if __name__ == "__main__":
    table = defaultdict(dict)
    for cls, names in find_added_members().items():
        table[cls.__module__][cls.__name__] = " ".join(sorted(names))
    Path(tables.__file__).with_name("added.json").write_text(json.dumps(table, indent=2, sort_keys=True) + "\n")
