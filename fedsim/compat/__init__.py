"""Old names, kept so that programs written against an earlier release keep working.

`tables` reads the old names from JSON files. `import_hooks` applies them whenever a module is imported: `modules` adds
the old names of a module, and `members` those of a class, with the help of `keywords`, `patches` and `descriptors`.
`added_members` keeps new names and arguments from breaking a subclass. Where a user's name meets one of fedsim's,
`name_clashes` decides what it means. Type checkers run no hooks. They find old modules in `.pyi` files, and old public
names in `if TYPE_CHECKING:` blocks.
"""

from fedsim.compat.import_hooks import find_module as find_module
from fedsim.compat.import_hooks import import_old_package as import_old_package
from fedsim.compat.import_hooks import install_aliases as install_aliases
