"""Keeps `import strategies` of release 0.1 working, also before fedsim has been imported.

This file is installed as a top-level module. It is not a package, so it cannot overwrite a user's package of this name.
"""

from fedsim.compat import import_old_package

if __name__ == "strategies":
    import_old_package(__name__)
