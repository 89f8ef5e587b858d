"""The client side of a run: local training, evaluation, and the state that clients keep between rounds."""

from fedsim.compat import import_old_package

if __name__ == "clients":  # Imported from a checkout by its name in release 0.1.
    import_old_package(__name__)
