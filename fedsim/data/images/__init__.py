"""Image datasets in standard file formats. Each is one file, named after its value of `data.dataset`."""
