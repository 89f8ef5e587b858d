"""Image datasets in standard file formats. Each dataset is a file named after its `data.dataset` value."""
