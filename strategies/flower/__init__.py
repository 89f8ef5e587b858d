"""The strategies that ship with Flower, which `strategy: {name: stock}` selects."""
