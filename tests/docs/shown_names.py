"""Find the Python names that the README, the manual and the examples show."""

import re
from importlib import import_module
from types import ModuleType

MODULE = r"fedsim(?:\.\w+)*"


def list_pages(root):
    """Return the files of a checkout that define what is public. The page on upgrading also shows what is gone."""
    examples = [path for path in root.glob("examples/**/*") if path.suffix in (".py", ".md", ".ipynb", ".toml")]
    manual = [path for path in root.glob("docs/**/*.md") if path.name != "compatibility.md"]
    return sorted([root / "README.md", *manual, *examples])


def list_imports(text):
    """Yield the module and the name of each import, in code or in a sentence."""
    for module, names in re.findall(rf"from ({MODULE}) import (\([^)]*\)|[\w, ]*\w)", text):
        yield from ((module, name) for name in re.findall(r"(?<!as )\b\w+", names))
    for name, module in re.findall(rf"import `(\w+)`\s+from\s+`({MODULE})`", text):
        yield module, name


def list_dotted_names(text):
    """Yield the module and the first other part of each name such as `fedsim.core.Rule.step`, even if it is unknown."""
    for dotted in re.findall(rf"(?<![\w./-]){MODULE}", text):
        module, *parts = dotted.split(".")
        for part in parts:
            if not isinstance(find(module, part), ModuleType):
                yield module, part
                break
            module = f"{module}.{part}"


def find(module, name):
    """Return what `from MODULE import NAME` gives, or None."""
    try:
        parent = import_module(module)
        return getattr(parent, name) if hasattr(parent, name) else import_module(f"{module}.{name}")
    except ModuleNotFoundError:
        return None


def list_shown_names(root):
    """Return the pairs of a module and a name in it. Some are no Python names, such as the file `fedsim.db`."""
    texts = [path.read_text() for path in list_pages(root)]
    return {pair for text in texts for pair in (*list_imports(text), *list_dotted_names(text))}
