"""Makes checkpoint and snapshot digests use the native library's CRC-32, which has zlib's result but is faster."""

import ctypes
import hashlib
import zlib
from typing import Final

from zrun.formats.checkpoint import digest
from zrun.watch.native import extension

_MIN_BYTES: Final = 16 << 10
"""Below this size, the call through ctypes costs more than it saves."""
_PROBE: Final = hashlib.shake_128(b"crc32").digest(_MIN_BYTES + 77)
"""Data for a self-test. It is long enough for the native code, and its odd length leaves a partial block."""


def load() -> digest.Crc32 | None:
    """Return the native CRC-32, or None if the library is not built or the processor lacks the instructions.

    Raises:
        OSError: If the library cannot be loaded, or disagrees with zlib.

    """
    library = extension.load()
    if library is None or not library.zrun_crc32_supported():
        return None

    native = library.zrun_crc32
    native.argtypes = (ctypes.c_uint32, ctypes.c_void_p, ctypes.c_size_t)
    native.restype = ctypes.c_uint32

    def crc32(data: memoryview, value: int) -> int:
        if data.readonly or data.nbytes < _MIN_BYTES:  # ctypes gives only a writable buffer's address
            return zlib.crc32(data, value)
        return int(native(value, ctypes.byref(ctypes.c_char.from_buffer(data)), data.nbytes))

    if crc32(memoryview(bytearray(_PROBE)), 1) != zlib.crc32(_PROBE, 1):
        raise OSError(f"the CRC-32 of {extension.cache_path()} differs from zlib's")
    return crc32


def install() -> None:
    """Use the native CRC-32 in this process, if it is available. Raises OSError like `load`."""
    if (crc32 := load()) is not None:
        digest.use_crc32(crc32)
