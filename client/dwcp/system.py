"""Everything that differs between Linux, macOS and Windows. It is not meant for applications.

This module is in the client's package because all other packages may import from there. Windows
runs only the client, so it needs only file syncs and locks. See docs/reference/platforms.md.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, Final

if TYPE_CHECKING:
    import asyncio
if sys.platform == "win32":
    import msvcrt
with suppress(ImportError):  # Windows has neither
    import fcntl
    import resource

IS_LINUX: Final = sys.platform == "linux"
TCP_INFO: Final[int | None] = getattr(socket, "TCP_INFO", None) if IS_LINUX else None
"""The socket option that returns Linux's statistics of a connection."""
_ROUND_TRIPS: Final = struct.Struct("=68xI76xI")
"""tcpi_rtt and tcpi_min_rtt in struct tcp_info of linux/tcp.h."""
_FAR_SHORTEST_US: Final = 5000
"""The zones of one region are closer than this."""
_FAR_AVERAGE_US: Final = 60_000
"""The average includes delayed acknowledgements, which take 40 ms on any link."""

at_fork: Final[Callable[..., None]] = getattr(os, "register_at_fork", lambda **_hooks: None)
"""`os.register_at_fork`, which Windows does not have or need."""
private_files: Final[dict[object, Callable[[], int]]] = {}
"""The descriptors that a forked child must not share. Each owner's function returns its own, or -1.

A child keeps the entries, so that it does not garbage-collect its parent's connections and tasks.
"""

_EPHEMERAL_DEFAULT: Final = 32_768  # macOS begins higher
_MACOS_OPEN_MAX: Final = 10_240
_SCHEDULER: Final = Path("/proc/thread-self/schedstat")


# --- files ---------------------------------------------------------------------------------------


def sync_file(fd: int) -> None:
    """Make a file's content and metadata survive a power failure. Raises OSError."""
    if sys.platform == "darwin":
        try:
            fcntl.fcntl(fd, fcntl.F_FULLFSYNC)  # fsync leaves the data in the drive's cache
        except OSError as error:
            # Network shares may have only fsync. After any other error, a second sync could
            # succeed without the data.
            if error.errno != errno.ENOTSUP:
                raise
            os.fsync(fd)
    else:
        os.fsync(fd)


def sync_data(fd: int) -> None:
    """Like `sync_file`, but the file's times may be lost. Raises OSError."""
    if sys.platform == "linux":
        os.fdatasync(fd)
    else:
        sync_file(fd)


def sync_names(directory: Path) -> None:
    """Make changes to the names in a directory durable. Raises OSError.

    Does nothing on Windows, where Python cannot open a directory.
    """
    if sys.platform != "win32":
        fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            sync_file(fd)
        finally:
            os.close(fd)


def lock(fd: int, *, wait: bool = False) -> None:
    """Lock a file until it is closed, or the process ends.

    Without `wait`, raises BlockingIOError if the file is locked already, even by this process.
    """
    if sys.platform == "win32":
        assert not wait, "only servers wait for a lock"
        try:
            msvcrt.locking(fd, msvcrt.LK_NBLCK, 1)
        except PermissionError:
            raise BlockingIOError(errno.EAGAIN, "the file is locked") from None
    else:
        fcntl.flock(fd, fcntl.LOCK_EX if wait else fcntl.LOCK_EX | fcntl.LOCK_NB)


def _detach_private_files() -> None:
    """Keep a child from writing into its parent's connections, and from holding its file locks."""
    for owner, fileno in private_files.items():
        private_files[owner] = lambda: -1
        # Point the descriptor at /dev/null instead of closing it. Otherwise its owner could write
        # to the next file that gets this number.
        with suppress(OSError), Path(os.devnull).open("rb") as nothing:
            os.dup2(nothing.fileno(), fileno(), inheritable=False)


at_fork(after_in_child=_detach_private_files)


def allocate(file: BinaryIO, size_bytes: int) -> None:
    """Let an empty file take this much space on the disk. Raises OSError."""
    if sys.platform == "linux":
        os.posix_fallocate(file.fileno(), 0, size_bytes)
    else:
        file.write(bytes(size_bytes))


if sys.platform != "win32":

    def raise_file_limit(wanted: int) -> int:
        """Try to allow this many open files. Returns how many of them are allowed."""
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        if hard != resource.RLIM_INFINITY:
            wanted = min(wanted, hard)
        if soft == resource.RLIM_INFINITY or soft >= wanted:
            return wanted
        for limit in (wanted, _MACOS_OPEN_MAX):  # macOS reports no hard limit, but can have one
            if soft < limit <= wanted:
                with suppress(OSError, ValueError):
                    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
                    return limit
        return soft


# --- connections ---------------------------------------------------------------------------------


def keep_alive(transport: asyncio.BaseTransport) -> None:
    """Send TCP keepalive probes, so that firewalls remember an idle connection.

    The connection ends after 150 s without an answer, as with Go's defaults. Every new
    connection passes through here, so this also calls `prefer_bbr`.
    """
    idle = "TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE"  # macOS
    set_options(transport, SO_KEEPALIVE=1, TCP_KEEPINTVL=15, TCP_KEEPCNT=9, **{idle: 15})
    prefer_bbr(transport)


def prefer_bbr(transport: asyncio.BaseTransport) -> None:
    """Send with BBR if the other side is far away, and the host allows it.

    CUBIC, the default of Linux, slows down at each lost packet, and needs many round trips to
    recover. That is harmless on short links, where BBR's pacing would only cost time.
    Routes change, so connections with a heartbeat call this again.
    """
    if TCP_INFO is None:
        return
    with suppress(AttributeError, OSError, ValueError, struct.error):
        connection = transport.get_extra_info("socket")
        info = connection.getsockopt(socket.IPPROTO_TCP, TCP_INFO, _ROUND_TRIPS.size)
        average_us, shortest_us = _ROUND_TRIPS.unpack(info)
        # The kernel keeps the shortest round trip for minutes. Only the average shows a new route.
        if shortest_us >= _FAR_SHORTEST_US or average_us >= _FAR_AVERAGE_US:
            set_options(transport, TCP_CONGESTION=b"bbr")


def set_options(transport: asyncio.BaseTransport, **options: int | bytes) -> None:
    """Set the socket options that this system has, unless the connection has ended."""
    for name, value in options.items():
        level = socket.IPPROTO_TCP if name.startswith("TCP_") else socket.SOL_SOCKET
        with suppress(AttributeError, OSError, ValueError):
            # Builds of Python for old kernels, such as conda-forge's, lack this name.
            number = 25 if IS_LINUX and name == "TCP_NOTSENT_LOWAT" else getattr(socket, name)
            transport.get_extra_info("socket").setsockopt(level, number, value)


# --- the machine and its processes ---------------------------------------------------------------


def boot_start(pid: int) -> str:
    """The id of this boot, and when the process started. Empty if unknown.

    Unlike psutil's start time, it stays the same when the clock is set.
    """
    try:
        if IS_LINUX:
            boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
            _, _, after_name = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")
            start = int(after_name.split()[19])  # starttime, see proc_pid_stat(5)
        else:  # struct kinfo_proc begins with the seconds and microseconds of p_starttime
            start = int.from_bytes(_sysctl("kern.proc.pid", pid)[:12], sys.byteorder)
            boot = _sysctl("kern.bootsessionuuid").rstrip(b"\0").decode("ascii")
    except OSError:
        return ""
    return f"{boot}/{start}"


def ephemeral_start() -> int:
    """The lowest port that the kernel may assign to an outgoing connection."""
    try:
        return int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_bytes().split()[0])
    except (OSError, ValueError, IndexError):
        return _EPHEMERAL_DEFAULT


def thread_ms() -> float:
    """This thread's processor time. On Linux, it includes time spent waiting for a processor."""
    try:
        waited_ns = int(_SCHEDULER.read_bytes().split()[1])
    except OSError:
        waited_ns = 0
    return (time.thread_time_ns() + waited_ns) / 1e6


def _sysctl(name: str, *arguments: int) -> bytes:
    """Read a value of macOS's kernel, see sysctl(3). Raises OSError, also if it is empty."""
    from ctypes import CDLL, c_int, c_size_t, create_string_buffer, pointer

    libc = CDLL(None)
    numbers = (c_int * 12)()  # CTL_MAXNAME
    count = c_size_t(12)
    if libc.sysctlnametomib(name.encode(), numbers, pointer(count)):
        raise OSError(f"the kernel has no {name}: use Linux or macOS")
    length = count.value + len(arguments)
    numbers[count.value : length] = list(arguments)
    value = create_string_buffer(4096)
    size = c_size_t(4096)
    failed = libc.sysctl(numbers, length, value, pointer(size), None, c_size_t(0))
    if failed or not any(value.raw):
        raise OSError(f"cannot read {name} from the kernel")
    return value.raw[: size.value]


def abort_transport(transport: asyncio.WriteTransport) -> None:
    """Close a transport at once, even if it is closing or closed."""
    # Python 3.11.2 raises this for a TLS transport that both sides have closed.
    with suppress(AttributeError):
        transport.abort()
