"""Local training on data and models: nodes of clients, their memories, the kernels that train them."""

from fedsim.compat import import_old_package

if __name__ == "clients":  # Imported from a checkout by its name in release 0.1.
    import_old_package(__name__)
