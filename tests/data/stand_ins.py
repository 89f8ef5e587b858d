"""Small files of noise in the formats of real datasets."""

import numpy as np


def write_cifar(folder, per_file=200, shuffle=0):
    """Write CIFAR-10's six binary files. Each `shuffle` gives the same images in another order."""
    draw, order = np.random.default_rng(0), np.random.default_rng(shuffle)
    folder.mkdir(parents=True)
    records = draw.integers(64, 192, (6 * per_file, 3073), np.uint8)  # At full contrast, training diverges.
    records[:, 0] %= 10
    order.permutation(records[:per_file]).tofile(folder / "test_batch.bin")
    for number, part in enumerate(np.split(order.permutation(records[per_file:]), 5), start=1):
        part.tofile(folder / f"data_batch_{number}.bin")


def write_heart_disease(folder):
    """Write four hospitals with the real numbers of usable rows, and one incomplete row each."""
    draw = np.random.default_rng(0)
    folder.mkdir(parents=True)
    for name, count in {"cleveland": 303, "hungarian": 261, "switzerland": 46, "va": 130}.items():
        table = draw.integers(0, 5, (count + 1, 14)).astype(str)
        table[0, 4] = table[::2, 11] = "?"
        np.savetxt(folder / f"processed.{name}.data", table, "%s", ",")


def write_complete_works(path):
    """Write a play in the layout of Shakespeare's Complete Works of 1994, with 120 roles of 15 lines."""
    speech = "To be,  or not to be, that is\r\n" + "    the question that I put to you\r\n" * 14
    play = "".join(f"  {first}{second}. {speech}" for first in "ABCDEFGHIJ" for second in "ABCDEFGHIJKL")
    path.write_bytes(f"SONNETS\r\nby William Shakespeare\r\nA PLAY\r\nby William Shakespeare\r\n{play}".encode())
