"""Choose the branch of Intel's math library MKL: the instruction set with which its results repeat bit for bit.

Without a branch, MKL chooses its code by the operands' alignment too. A process has one branch, which cannot change
after MKL's first computation. Branches have the names that `MKL_CBWR` takes. On other processors than Intel's, there
are only AUTO and COMPATIBLE. Without MKL, as on a Mac, the branch is None.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Collection
from functools import cache

from fedsim.environment_variables import IMPORT_TIME_VARIABLES

OFF = "off"
"""Stands for no branch: MKL computed before `MKL_CBWR` was set."""
AUTO = "AUTO"
COMPATIBLE = "COMPATIBLE"
_CODES = {OFF: 1, AUTO: 2, COMPATIBLE: 3, "SSE2": 4, "SSE4_2": 8, "AVX2": 10, "AVX512": 12, "AVX512_E1": 14}
"""The codes of mkl_types.h. A wider branch has a higher code."""
_NAMES = {code: name for name, code in _CODES.items()}
_STRICT_FLAG = 0x10000
_STRICT_SUFFIX = ",STRICT"

log = logging.getLogger(__name__)

_fixed: str | None = None


def get_users_branch() -> str | None:
    """Return the user's `MKL_CBWR`, or None if the variable has fedsim's value."""
    value = os.environ.get("MKL_CBWR")
    if not value or value == IMPORT_TIME_VARIABLES["MKL_CBWR"]:
        return None
    return value


def fix_branch(wanted: str | None = None) -> str | None:
    """Fix this process's branch unless it has one, and return it.

    If `wanted` is None or the processor lacks it, the branch is the user's, or else the processor's widest.
    """
    global _fixed
    if _fixed is None:
        _fixed = _request_branch(wanted)
        _warn_of_lost_choice(_fixed)
    return _fixed


def fix_host_branch(wanted: str | None) -> str | None:
    """Call `fix_branch`, and return `wanted` if the process has it under any name, or else the code that it runs."""
    branch = fix_branch(wanted)
    if wanted is not None and uses_branch(wanted):
        return wanted
    return branch and _resolve(branch)


def uses_branch(branch: str) -> bool:
    """Return whether this process has a branch, or gets it by default. This does not fix the branch."""
    own = _fixed or _request_branch(None)
    return own is not None and _resolve(own) == _resolve(branch)


def has_branch(branch: str) -> bool:
    """Return whether a new process on this machine can use a branch."""
    code = _encode(branch)
    widest = _read_widest_code()
    if code is None or widest is None or branch == OFF:
        return False
    return code & ~_STRICT_FLAG <= max(widest, _CODES[COMPATIBLE])


def needs_other_process(branch: str | None) -> bool:
    """Return whether this machine has a branch, but this process uses another."""
    return branch is not None and has_branch(branch) and not uses_branch(branch)


def is_default(branch: str) -> bool:
    """Return whether a new process on this machine uses a branch."""
    default = _choose_default()
    return _resolve(branch) == _resolve(default if has_branch(default) else AUTO)


def find_missed_default() -> str | None:
    """Return the branch of a new process, if this one has been fixed to another, such as a stored run's."""
    if _fixed is None or _fixed == OFF:
        return None
    default = _choose_default()
    return default if needs_other_process(default) else None


def choose_common_branch(branches: Collection[str]) -> str:
    """Return the widest branch that hosts with these branches all have.

    >>> [choose_common_branch(own) for own in (["AVX512", "AVX2"], ["AUTO", "AUTO"], ["AVX512", "AUTO"])]
    ['AVX2', 'AUTO', 'COMPATIBLE']
    """
    if len(set(branches)) > 1 and AUTO in branches:
        return COMPATIBLE
    return min(branches, key=lambda branch: ((_encode(branch) or 0) & ~_STRICT_FLAG, branch))


def _request_branch(wanted: str | None) -> str | None:
    """Ask MKL for a branch, and return the one that it then has."""
    import torch

    from fedsim.models.modules.torch_private import read_mkl_branch, set_mkl_branch

    if not torch.backends.mkl.is_available():  # type: ignore[no-untyped-call]
        return None
    if wanted is None or not has_branch(wanted):
        wanted = _choose_default()
    if (code := _encode(wanted)) is not None:
        set_mkl_branch(code)
    code = read_mkl_branch()
    if code is None:
        return wanted
    # MKL has computed since `import fedsim`, with the widest code.
    if code == _CODES[AUTO] and wanted != AUTO:
        return _resolve(AUTO)
    return _decode(code)


def _choose_default() -> str:
    return get_users_branch() or _resolve(AUTO)


def _read_widest_code() -> int | None:
    from fedsim.models.modules.torch_private import read_widest_mkl_branch

    return read_widest_mkl_branch()


def _resolve(branch: str) -> str:
    """Replace AUTO with the name of its code, which only Intel's processors have."""
    if branch.startswith(AUTO) and (widest := _read_widest_code()) is not None:
        return branch.replace(AUTO, _decode(widest))
    return branch


def _encode(branch: str) -> int | None:
    name = branch.removesuffix(_STRICT_SUFFIX)
    code = int(name) if name.isdecimal() else _CODES.get(name)
    if code is not None and name != branch:
        return code | _STRICT_FLAG
    return code


def _decode(code: int) -> str:
    """Return a branch's name. One that is newer than this module is named by its code."""
    plain = code & ~_STRICT_FLAG
    name = _NAMES.get(plain, str(plain))
    return name if plain == code else name + _STRICT_SUFFIX


def _warn_of_lost_choice(branch: str | None) -> None:
    users = get_users_branch()
    if branch == OFF:
        _warn_once(
            "results may not be bitwise reproducible, because Intel MKL was used before fedsim could choose its "
            "instruction set; put `import fedsim` before the first computation, or start Python with MKL_CBWR=AUTO"
        )
    elif users and branch == _resolve(AUTO) and not has_branch(users):
        _warn_once(f"MKL_CBWR={users} is not a branch of MKL on this processor, so MKL uses {branch}")


def warn_of_missed_default() -> None:
    """Warn that a new run cannot use the branch that it would have in a new process."""
    if default := find_missed_default():
        _warn_once(
            f"new runs of this process use MKL's branch {_fixed} instead of {default}, because a process cannot change "
            "it; their last digits and their speed may differ from those of a new process"
        )


@cache
def _warn_once(text: str) -> None:
    log.warning("%s", text)
