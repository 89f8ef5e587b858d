"""A pytest plugin that exempts the libraries that tests import from garbage collection.

Runs ask for full collections, and each would otherwise search the objects of transformers, Ray or MLflow again.
"""

import gc
import sys

MANY_MODULES = 200


class LateImports:
    def __init__(self):
        self.num_modules = 0

    def pytest_collection_finish(self):
        self.num_modules = len(sys.modules)

    def pytest_runtest_logfinish(self):
        if len(sys.modules) > self.num_modules + MANY_MODULES:
            self.num_modules = len(sys.modules)
            gc.freeze()
