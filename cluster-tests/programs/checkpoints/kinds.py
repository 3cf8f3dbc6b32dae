"""kinds.py PROBE...: sets kinds of process state, writes kinds.pid, waits for the file `stop`, and prints a line for each.

A probe has the name of its kind in migration/syscalls/src/state.rs, and a variant adds `__NAME`. It is a generator that sets
the state before its first `yield`. After that it asserts the state, or yields values that must equal those of a native run.
"""

import contextlib
import ctypes
import errno
import fcntl
import io
import os
import resource
import signal
import socket
import struct
import sys
import termios
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from mmap import (
    MAP_ANONYMOUS,
    MAP_PRIVATE,
    MAP_SHARED,
    PROT_EXEC,
    PROT_READ,
    PROT_WRITE,
)
from pathlib import Path

import descriptors as of_descriptors
import hidden_state
import settings
from descriptors import data_file, end_child, in_child, outcome
from settings import LIBC, MMAP, PRCTL, call, flags_of, new_page, written

MPROTECT, MADVISE, MLOCK, ARCH_PRCTL, KEYCTL, UNSHARE, KCMP = 10, 28, 149, 158, 250, 272, 312
PR_SET_PTRACER, READ_WRITE = 0x59616D61, PROT_READ | PROT_WRITE


class UnsupportedError(Exception):
    """This kernel or CPU lacks the kind of state."""


def _must(result):
    assert result >= 0, os.strerror(ctypes.get_errno())
    return result


def _if_supported(result):
    if result < 0:
        raise UnsupportedError
    return result


def _fails_with(code, result):
    return result < 0 and ctypes.get_errno() == code


def _status(key):
    return Path("/proc/thread-self/status").read_text().partition(f"\n{key}:")[2].split()[0]


def _in_thread(probe):
    with ThreadPoolExecutor(1) as thread:
        thread.submit(next, probe).result()
        yield
        yield from thread.submit(list, probe).result()


def _map_file(name, mode, protection, flags):
    Path(name).write_bytes(b"file" * 1024)
    file = os.open(name, mode)
    address = _must(call(MMAP, 0, 4096, protection, flags, file))
    os.close(file)
    return address


def _holds_data(address):
    ctypes.memmove(address, b"data", 4)
    yield
    assert ctypes.string_at(address, 4) == b"data"


def _has_flags(address, *flags):
    yield
    assert set(flags) <= set(flags_of(address))


def _lone_page():
    """Returns a page that the kernel merges with no neighbour."""
    address = _must(call(MMAP, 0, 3 * 4096, 0, MAP_PRIVATE | MAP_ANONYMOUS, -1)) + 4096
    _must(call(MPROTECT, address, 4096, READ_WRITE))
    return address


def _function(code, address=0):
    page = _must(call(MMAP, address, 4096, READ_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1))
    ctypes.memmove(page, bytes.fromhex(code), len(code) // 2)
    _must(call(MPROTECT, page, 4096, PROT_READ | PROT_EXEC))
    return ctypes.CFUNCTYPE(ctypes.c_ubyte)(page)


def _succeeds_in_child(check):
    return os.waitpid(os.fork() or os._exit(not check()), 0)[1] == 0


def _option(setting, query, value):
    """Sets an option of prctl(2), which another returns."""
    _if_supported(call(PRCTL, *setting))
    yield
    assert call(PRCTL, *query) == value


def _stays_open(file):
    before = os.readlink(f"/proc/self/fd/{file}"), os.fstat(file).st_ino
    yield
    assert (os.readlink(f"/proc/self/fd/{file}"), os.fstat(file).st_ino) == before


def _give_to_daemon(theirs, ours):
    """Leaves one end of a channel to a process outside the tree, which exits when the other end is closed."""
    if os.fork() == 0:
        if os.fork() == 0:
            for file in 0, 1, 2, ours:
                os.close(file)
            while outcome(lambda: os.read(theirs, 99)) not in (b"", "EIO"):
                pass
        os._exit(0)
    os.wait()
    os.close(theirs)


def private_memory():
    page, heap_end = _lone_page(), call(12)
    ctypes.memmove(page, b"data", 4)
    _must(call(MPROTECT, page, 4096, PROT_READ))
    yield
    assert ctypes.string_at(page, 4) == b"data" and "wr" not in flags_of(page) and call(12) > heap_end - (1 << 24)


def mapped_files():
    read_only = _map_file("read-only", os.O_RDONLY, PROT_READ, MAP_SHARED)
    private = _map_file("private", os.O_RDONLY, READ_WRITE, MAP_PRIVATE)
    yield from _holds_data(private)
    assert ctypes.string_at(read_only, 4) == ctypes.string_at(private + 4, 4) == b"file"


def writable_mappings():
    address = _map_file("writable", os.O_RDWR, READ_WRITE, MAP_SHARED)
    yield from _holds_data(address)
    ctypes.memmove(address + 4, b"more", 4)
    assert Path("writable").read_bytes().startswith(b"datamore")


def shared_memory():
    address = new_page(MAP_SHARED)
    yield from _holds_data(address)
    assert _succeeds_in_child(lambda: ctypes.memmove(address, b"more", 4)) and ctypes.string_at(address, 4) == b"more"


def segments():
    segment = _must(LIBC.shmget(0, 4096, 0o600))
    yield from _holds_data(_must(call(30, segment)))
    _must(LIBC.shmctl(segment, 0, None))


def removed_segments():
    segment = _must(LIBC.shmget(0, 4096, 0o600))
    address = _must(call(30, segment))
    _must(LIBC.shmctl(segment, 0, None))
    return _holds_data(address)


def memory_advice():
    page = _lone_page()
    # MADV_RANDOM, MADV_DONTDUMP and MADV_WIPEONFORK.
    for advice in 1, 16, 18:
        _must(call(MADVISE, page, 4096, advice))
    return _has_flags(page, "rr", "dd", "wf")


def guard_pages():
    page = _lone_page()
    _if_supported(call(MADVISE, page, 4096, 102))
    yield
    assert _fails_with(errno.EFAULT, call(21, page, 0))


def memory_locks():
    page = _lone_page()
    _must(call(MLOCK, page, 4096))
    return _has_flags(page, "lo")


def file_mapping_locks():
    address = _map_file("locked", os.O_RDONLY, PROT_READ, MAP_PRIVATE)
    _must(call(MLOCK, address, 4096))
    return _has_flags(address, "lo")


def future_locks():
    _must(call(settings.MLOCKALL, settings.MCL_FUTURE))
    yield
    # MADV_COLD fails for locked memory.
    assert _fails_with(errno.EINVAL, call(MADVISE, new_page(MAP_PRIVATE), 4096, 20))


def droppable_memory():
    return _has_flags(_if_supported(new_page(settings.MAP_DROPPABLE)), "dp")


def range_policies():
    page = _lone_page()
    _if_supported(call(settings.MBIND, page, 4096, 1, settings.FIRST_NODE, 64))
    yield
    assert written(lambda buffer: call(settings.GET_MEMPOLICY, buffer, 0, 0, page, 2)) == "01"


def mapping_names():
    _if_supported(call(PRCTL, 0x53564D41, 0, _lone_page(), 4096, b"a name"))
    yield
    assert "[anon:a name]" in Path("/proc/self/maps").read_text()


def _keyed_page(protection):
    page, key = _lone_page(), _if_supported(LIBC.pkey_alloc(0, 0))
    ctypes.memmove(page, b"data", 4)
    _must(call(329, page, 4096, protection, key))
    yield
    assert ctypes.string_at(page, 4) == b"data"
    # FUTEX_WAIT_PRIVATE reads the word, and does not bring the process home.
    assert _fails_with(errno.EAGAIN, call(202, page, 128))
    _must(LIBC.pkey_set(key, 1))
    assert _fails_with(errno.EFAULT, call(202, page, 128))


def keyed_code():
    return _keyed_page(PROT_READ | PROT_EXEC)


def keyed_data__readable():
    return _keyed_page(READ_WRITE)


def keyed_data__execute_only():
    return _keyed_page(PROT_EXEC)


def tagged_addresses():
    # ARCH_ENABLE_TAGGED_ADDR
    _if_supported(call(ARCH_PRCTL, 0x4002, 6))
    return _holds_data(_lone_page() | 1 << 57)


def sealed_memory():
    page = _lone_page()
    _if_supported(call(462, page, 4096))
    return _has_flags(page, "sl")


def huge_page_pool():
    # With MAP_HUGETLB and MAP_NORESERVE, the pool may be empty.
    flags = MAP_PRIVATE | MAP_ANONYMOUS | 0x40000 | 0x4000
    return _has_flags(_if_supported(call(MMAP, 0, 2 << 20, READ_WRITE, flags, -1)), "ht")


def secret_memory():
    file = _if_supported(call(447))
    os.ftruncate(file, 4096)
    address = _must(call(MMAP, 0, 4096, READ_WRITE, MAP_SHARED, file))
    os.close(file)
    return _holds_data(address)


def userfaultfd():
    watcher, page = _if_supported(call(323, 1)), _lone_page()
    fcntl.ioctl(watcher, 0xC018AA3F, struct.pack("3Q", 0xAA, 0, 0))
    fcntl.ioctl(watcher, 0xC020AA00, struct.pack("4Q", page, 4096, 1, 0))
    return _has_flags(page, "um")


def shared_address_space():
    stack = ctypes.c_void_p(new_page(MAP_PRIVATE) + 4096)
    child = _must(LIBC.clone(LIBC.pause, stack, 0x100 | signal.SIGCHLD, None))
    yield
    assert call(KCMP, os.getpid(), child, 1) == 0
    end_child(child)


def memory_fields():
    def read():
        fields = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
        return [int(fields[number - 3]) for number in (26, 27, 45, 46, 47, 28, 48, 49, 50, 51)]

    fields = read()
    fields[-1] -= 1
    _must(call(PRCTL, 35, 14, struct.pack("12QIi", *fields[:5], call(12), *fields[5:], 0, 0, -1), 104))
    yield
    assert read()[-1] == fields[-1]


def write_execute_denial():
    yield from _option((65, 1), (66,), 1)
    assert _fails_with(errno.EACCES, call(MPROTECT, _lone_page(), 4096, READ_WRITE | PROT_EXEC))


def huge_page_setting():
    return _option((41, 1), (42,), 1)


def memory_merge():
    return _option((67, 1), (68,), 1)


def protection_keys():
    freed, key = [_if_supported(LIBC.pkey_alloc(0, 0)) for _ in range(2)]
    _must(LIBC.pkey_free(freed))
    yield
    _must(LIBC.pkey_free(key))
    assert LIBC.pkey_alloc(0, 0) == freed


def futex_hash():
    return _option((78, 1, 4096), (78, 2), 4096)


def membarriers():
    _must(call(324, 16))
    yield
    _must(call(324, 8))


def threads():
    def probe():
        before = threading.get_native_id(), threading.get_ident()
        yield
        assert (threading.get_native_id(), threading.get_ident()) == before

    return _in_thread(probe())


def thread_areas():
    def read():
        length = ctypes.create_string_buffer(8)
        return written(lambda head: call(274, 0, head, length)), written(lambda buffer: call(PRCTL, 40, buffer))

    # The C library has registered all three.
    before = read()
    yield
    assert all(before) and read() == before
    yield call(334, new_page(MAP_PRIVATE), 32, 0, 0)


def _unshared(flag, kind):
    _must(call(UNSHARE, flag))
    yield
    assert call(KCMP, os.getpid(), threading.get_native_id(), kind) > 0


def unshared_threads__descriptors():
    return _in_thread(_unshared(0x400, 2))


def unshared_threads__directory():
    return _in_thread(_unshared(0x200, 3))


def tile_registers():
    _if_supported(call(ARCH_PRCTL, 0x1023, 18))
    yield
    yield written(lambda buffer: call(ARCH_PRCTL, 0x1022, buffer))


def shadow_stack():
    return _has_flags(_if_supported(call(453, 0, 4096)), "ss")


def segment_table():
    # mov eax, 7; lsl ecx, eax; setz al; ret
    has_first_segment = _function("b8070000000f03c80f94c0c3")
    _if_supported(ctypes.c_int(call(154, 1, struct.pack("4I", 0, 0, 0xFFF, 0x41), 16)).value)
    yield
    assert has_first_segment()


def instruction_traps__rdtsc():
    mode = (ctypes.c_int * 1)()
    _must(call(PRCTL, 26, 2))
    yield
    call(PRCTL, 25, mode)
    call(PRCTL, 26, 1)
    assert mode[0] == 2


def instruction_traps__cpuid():
    def probe():
        _if_supported(call(ARCH_PRCTL, 0x1012, 0))
        yield
        assert call(ARCH_PRCTL, 0x1011) == 0

    return _in_thread(probe())


def _reads_port(*request):
    # in al, 0x80; mov al, 1; ret
    read_port = _function("e480b001c3")
    _if_supported(call(*request))
    yield
    assert _succeeds_in_child(read_port)


def io_ports__one():
    return _reads_port(173, 0x80, 1, 1)


def io_ports__all():
    return _reads_port(172, 3)


def executable():
    yield
    assert os.path.samefile("/proc/self/exe", sys.executable)


def children():
    zombie, child = os.fork() or os._exit(5), in_child(lambda: None)
    os.waitid(os.P_PID, zombie, os.WEXITED | os.WNOWAIT)
    yield
    assert os.waitpid(zombie, 0) == (zombie, 5 << 8) and os.waitpid(child, os.WNOHANG) == (0, 0)
    end_child(child)


def sessions():
    leader, member = in_child(os.setsid), in_child(os.setpgrp)
    yield
    assert (os.getsid(leader), os.getpgid(member), os.getsid(member)) == (leader, member, os.getsid(0))
    end_child(leader)
    end_child(member)


def reaping():
    _must(call(PRCTL, 1, signal.SIGKILL))
    _must(call(PRCTL, 36, 1))
    yield
    assert [written(lambda buffer: call(PRCTL, option, buffer)) for option in (2, 37)] == ["09", "01"]  # noqa: B023


def names():
    def probe():
        _must(call(PRCTL, 15, b"a name"))
        yield
        assert written(lambda buffer: call(PRCTL, 16, buffer)) == b"a name".hex()

    return _in_thread(probe())


def tracer():
    call(PRCTL, PR_SET_PTRACER, -1)
    child = in_child(lambda: call(101, 0x4206, os.getppid()))
    yield
    assert _status("TracerPid") == str(child)
    end_child(child)


def _ptracer(choose):
    """A child reads its parent's memory, which Yama allows only with the parent's permission."""
    scope = Path("/proc/sys/kernel/yama/ptrace_scope")
    if not scope.exists() or scope.read_text() != "1\n":
        raise UnsupportedError
    reader, writer = os.pipe()
    child = os.fork()
    if child == 0:
        os.read(reader, 1)
        nowhere = struct.pack("2Q", 0, 1)
        os._exit(_fails_with(errno.EPERM, call(310, os.getppid(), nowhere, 1, nowhere, 1)))
    _must(call(PRCTL, PR_SET_PTRACER, choose(child)))
    yield
    os.write(writer, b".")
    assert os.waitpid(child, 0)[1] == 0


def any_ptracer():
    return _ptracer(lambda _: -1)


def named_ptracer():
    return _ptracer(lambda child: child)


def signal_actions():
    caught = []
    signal.signal(signal.SIGRTMIN + 1, lambda *_: caught.append(1))
    signal.signal(signal.SIGRTMIN + 2, signal.SIG_IGN)
    yield
    signal.raise_signal(signal.SIGRTMIN + 1)
    signal.raise_signal(signal.SIGRTMIN + 2)
    assert caught == [1]


def signal_masks():
    stack = struct.pack("3Q", _must(call(MMAP, 0, 1 << 16, READ_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1)), 0, 1 << 16)
    _must(call(131, stack))
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGRTMIN + 3])
    yield
    assert written(lambda buffer: call(131, 0, buffer)) == stack.rstrip(b"\0").hex()
    assert signal.SIGRTMIN + 3 in signal.pthread_sigmask(signal.SIG_BLOCK, [])


def pending_signals():
    number = signal.SIGRTMIN + 4
    signal.pthread_sigmask(signal.SIG_BLOCK, [number])
    signal.raise_signal(number)
    signal.raise_signal(number)
    yield
    assert [bool(signal.sigtimedwait([number], 0)) for _ in range(3)] == [True, True, False]


def _interval_timer(which):
    signal.signal(signal.SIGPROF, lambda *_: None)
    signal.setitimer(which, 1000, 2000)
    yield
    left, interval = signal.setitimer(which, 0)
    assert 500 < left < 1001 and interval == 2000


def _posix_timer(clock):
    timer, times = ctypes.c_int(), (ctypes.c_long * 4)(2000, 0, 1000, 0)
    _must(call(222, clock, struct.pack("Qii48x", 0, 0, 1), ctypes.byref(timer)))
    _must(call(223, timer.value, 0, times))
    yield
    _must(call(224, timer.value, times))
    assert 500 < times[2] < 1001 and times[0] == 2000


def timers__alarm():
    return _interval_timer(signal.ITIMER_REAL)


def timers__posix():
    return _posix_timer(time.CLOCK_MONOTONIC)


def timer_ids():
    timer = ctypes.c_int(77)
    _if_supported(call(PRCTL, 77, 1))
    yield
    _must(call(222, time.CLOCK_MONOTONIC, 0, ctypes.byref(timer)))
    assert timer.value == 77


def cpu_timers__profiling():
    return _interval_timer(signal.ITIMER_PROF)


def cpu_timers__posix():
    return _posix_timer(time.CLOCK_PROCESS_CPUTIME_ID)


def _limit(which, soft):
    resource.setrlimit(which, (soft, resource.getrlimit(which)[1]))
    yield
    assert resource.getrlimit(which)[0] == soft


def cpu_limit():
    return _limit(resource.RLIMIT_CPU, 1000)


def cpu_time():
    # A restore takes less than this.
    while (before := time.process_time()) < 0.2:
        pass
    yield
    assert time.process_time() >= before


def limits():
    return _limit(resource.RLIMIT_NOFILE, 777)


def _tuned_thread(*subjects):
    settings.tune_thread(0)
    yield
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        settings.print_thread()
    yield [line for line in printed.getvalue().splitlines() if line.startswith(subjects)]


def scheduling():
    return _in_thread(_tuned_thread("scheduling", "I/O priority", "prctl"))


def memory_policy():
    return _in_thread(_tuned_thread("NUMA"))


def thread_controls():
    return _in_thread(_tuned_thread("I/O priority", "prctl"))


def proc_settings():
    values = {"/proc/self/oom_score_adj": "900", "/proc/self/coredump_filter": "00000013"}
    Path("/proc/self/oom_score_adj").write_text("900")
    Path("/proc/self/coredump_filter").write_text("0x13")
    yield
    assert {path: Path(path).read_text().strip() for path in values} == values


def core_scheduling():
    _if_supported(call(PRCTL, 62, 1))
    yield
    assert written(lambda buffer: call(PRCTL, 62, 0, 0, 0, buffer))


def slice_extension():
    return _option((79, 2, 1), (79, 1), 1)


def working_directory():
    before = os.getcwd()
    os.umask(0o27)
    yield
    assert os.getcwd() == before and os.umask(0o27) == 0o27


def root_directory():
    os.chroot(".")
    yield
    assert os.path.samefile("/", ".")


def _namespace(flag, kind):
    def read():
        return outcome(lambda: os.readlink(f"/proc/thread-self/ns/{kind}"))

    inherited = read()
    _must(call(UNSHARE, flag))
    yield
    assert read() != inherited


def namespaces__ipc():
    return _namespace(0x8000000, "ipc")


def namespaces__cgroup():
    return _namespace(0x2000000, "cgroup")


def namespaces__of_a_thread():
    return _in_thread(_namespace(0x4000000, "uts"))


def child_namespaces__network():
    return _namespace(0x40000000, "net")


def child_namespaces__pid():
    return _namespace(0x20000000, "pid_for_children")


def child_namespaces__time():
    return _namespace(0x80, "time_for_children")


def groups():
    os.setgroups([7, 8])
    yield
    assert os.getgroups() == [7, 8]


def mixed_ids():
    os.setresgid(0, 0, 9)
    yield
    assert os.getresgid() == (0, 0, 9)


def capabilities():
    # CAP_MKNOD
    return _option((24, 27), (23, 27), 0)


def passed_capabilities():
    header, sets = struct.pack("2I", 0x20080522, 0), (ctypes.c_uint * 6)()
    _must(call(125, header, sets))
    sets[2] = 1 << 27 | 1
    _must(call(126, header, sets))
    _must(call(PRCTL, 47, 2, 27))
    yield
    assert [int(_status(key), 16) for key in ("CapInh", "CapAmb")] == [1 << 27 | 1, 1 << 27]


def privilege_flags__no_new_privs():
    return _option((38, 1), (39,), 1)


def privilege_flags__securebits():
    return _option((8, 1), (27,), 1 << 4)


def dumpable():
    return _option((4, 0), (3,), 0)


def _key(keyring):
    name = os.urandom(8).hex().encode()
    key = _if_supported(call(248, b"user", name, b"data", 4, keyring))
    # The user's keyring outlives a failed test.
    _must(call(KEYCTL, 15, key, 600))
    yield
    assert call(249, b"user", name) == key
    _must(call(KEYCTL, 9, key, keyring))


def keys__of_a_thread():
    return _in_thread(_key(-1))


def keys__of_a_process():
    return _key(-2)


def keys__of_a_session():
    _if_supported(call(KEYCTL, 1))
    return _key(-3)


def default_keyring():
    """A key in the user's keyring is no obstacle."""
    _if_supported(call(KEYCTL, 1))
    _must(call(KEYCTL, 8, -4, -3))
    _must(call(KEYCTL, 14, 4))
    yield from _key(-4)
    assert call(KEYCTL, 14, -1) == 4


def seccomp():
    allow_all = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0x7FFF0000))
    _must(call(PRCTL, 38, 1))
    _must(call(317, 1, 0, struct.pack("HP", 1, ctypes.addressof(allow_all))))
    yield
    assert _status("Seccomp") == "2"


def _dispatch(exempt, *signals):
    # mov eax, SYS_getpid; syscall; ret. This page lies below the range whose calls are exempt.
    caught, make_call = [], _function("b8270000000f05c3", 0x100000)
    for number in signals:
        signal.signal(number, lambda *_: caught.append(1))
    _if_supported(call(PRCTL, 59, 1, *exempt))
    yield
    make_call()
    signal.pthread_sigmask(signal.SIG_BLOCK, [])
    assert caught == [1]


def syscall_dispatch__of_a_page():
    return _dispatch((0x200000, 1 << 62), signal.SIGSYS)


def syscall_dispatch__outside_the_c_library():
    """Before Linux 6.4 only an injected call reveals this, because the handlers are those of a crash reporter."""
    code = next(line for line in Path("/proc/self/maps").read_text().splitlines() if "r-x" in line and "libc.so" in line)
    start, end = (int(address, 16) for address in code.split()[0].split("-"))
    return _dispatch((start, end - start), signal.SIGSYS, signal.SIGABRT)


def landlock():
    _if_supported(call(444, 0, 0, 1))
    hidden_state.restrict("landlock")
    yield
    assert outcome(lambda: os.mkdir("forbidden")) == "EACCES"


def security_label():
    """Chooses the label of the next program, in the syntax of AppArmor or of SELinux."""
    current, following = Path("/proc/self/attr/current"), Path("/proc/self/attr/exec")
    if isinstance(outcome(lambda: following.write_bytes(b"exec unconfined")), str):
        outcome(lambda: following.write_bytes(current.read_bytes()))
    label = outcome(following.read_bytes)
    if not label or isinstance(label, str):
        raise UnsupportedError
    yield
    assert following.read_bytes() == label


def semaphore_undo():
    semaphores = _must(LIBC.semget(0, 200, 0o600))
    hidden_state.operate(semaphores, 1, hidden_state.SEM_UNDO)
    yield
    assert LIBC.semctl(semaphores, 199, 12) == 1
    _must(LIBC.semctl(semaphores, 0, 0))


def descriptors():
    file = os.open("/dev/null", os.O_WRONLY | os.O_APPEND | os.O_NONBLOCK)
    os.dup2(file, 200)
    yield
    assert call(KCMP, os.getpid(), os.getpid(), 0, file, 200) == 0
    yield [(fcntl.fcntl(one, fcntl.F_GETFD), fcntl.fcntl(one, fcntl.F_GETFL)) for one in (file, 200)]


def open_files():
    file, directory = data_file("open"), os.open(".", os.O_PATH)
    os.lseek(file, 510, os.SEEK_SET)
    yield
    assert os.read(file, 9) == b"ta" and os.stat("open", dir_fd=directory).st_size == 512


def deleted_files():
    return of_descriptors.deleted_files()


def proc_files():
    return _stays_open(os.open("/proc/self/status", os.O_RDONLY))


def own_memory_file():
    return _stays_open(os.open("/proc/self/mem", os.O_RDONLY))


def file_locks():
    return of_descriptors.locks()


def leases():
    file = data_file("leased")
    fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)
    yield
    assert fcntl.fcntl(file, fcntl.F_GETLEASE) == fcntl.F_WRLCK


def signal_driven_io():
    reader, _ = os.pipe()
    fcntl.fcntl(reader, fcntl.F_SETFL, os.O_ASYNC)
    yield
    assert fcntl.fcntl(reader, fcntl.F_GETFL) & os.O_ASYNC


def pipes():
    os.mkfifo("fifo")
    (reader, writer), fifo = os.pipe(), os.open("fifo", os.O_RDWR)
    fcntl.fcntl(writer, fcntl.F_SETPIPE_SZ, 8192)
    for end in writer, fifo:
        os.write(end, b"unread")
    yield
    assert os.read(reader, 9) == os.read(fifo, 9) == b"unread" and fcntl.fcntl(reader, fcntl.F_GETPIPE_SZ) == 8192


def _leaves_the_tree(theirs, ours):
    _give_to_daemon(theirs, ours)
    yield from _stays_open(ours)
    assert os.write(ours, b".") == 1


def outside_channels__pipe():
    return _leaves_the_tree(*os.pipe())


def outside_channels__socket():
    return _leaves_the_tree(*(end.detach() for end in socket.socketpair()))


def unix_sockets():
    return of_descriptors.sockets()


def passed_descriptors():
    near, far = socket.socketpair()
    socket.send_fds(near, [b"."], [os.eventfd(7)])
    yield
    assert os.eventfd_read(socket.recv_fds(far, 1, 1)[1][0]) == 7


def socket_filters():
    near, _far = socket.socketpair()
    accept_all = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0xFFFF))
    near.setsockopt(socket.SOL_SOCKET, 26, struct.pack("HP", 1, ctypes.addressof(accept_all)))
    yield
    # SO_DETACH_FILTER fails without a filter.
    near.setsockopt(socket.SOL_SOCKET, 27, 0)


def tcp_sockets():
    listener = socket.create_server(("127.0.0.1", 0))
    client = socket.create_connection(listener.getsockname())
    accepted, address = listener.accept()
    client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    client.send(b"unread")
    yield
    assert accepted.recv(9) == b"unread" and client.getsockname() == accepted.getpeername() == address
    assert client.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
    socket.create_connection(client.getpeername()).close()


def other_sockets__udp():
    return _stays_open(socket.socket(type=socket.SOCK_DGRAM).detach())


def other_sockets__netlink():
    return _stays_open(socket.socket(socket.AF_NETLINK, socket.SOCK_RAW).detach())


def terminals():
    master, slave = os.openpty()
    modes = termios.tcgetattr(slave)
    modes[3] &= ~termios.ECHO
    termios.tcsetattr(slave, termios.TCSANOW, modes)
    termios.tcsetwinsize(slave, (12, 34))
    yield
    os.write(master, b"line\n")
    assert (termios.tcgetattr(slave), termios.tcgetwinsize(slave), os.read(slave, 9)) == (modes, (12, 34), b"line\n")


def devices():
    return _leaves_the_tree(*os.openpty())


def event_descriptors():
    number = signal.SIGRTMIN + 5
    signal.pthread_sigmask(signal.SIG_BLOCK, [number])
    event = os.eventfd(2, os.EFD_SEMAPHORE | os.EFD_NONBLOCK)
    signals = _must(call(289, -1, struct.pack("Q", 1 << number - 1), 8, os.O_NONBLOCK))
    yield
    signal.raise_signal(number)
    assert [outcome(lambda: os.eventfd_read(event)) for _ in range(3)] == [1, 1, "EAGAIN"]
    assert os.read(signals, 128)[0] == number


def epoll():
    return of_descriptors.one_shots()


def notifiers():
    return of_descriptors.notifiers()


def _reports_a_new_file(watcher):
    yield
    Path("watched/new").touch()
    assert b"new" in os.read(watcher, 999)


def directory_watches__inotify():
    os.mkdir("watched")
    watcher = _must(LIBC.inotify_init1(os.O_NONBLOCK))
    _must(LIBC.inotify_add_watch(watcher, b"watched", 0x100))
    return _reports_a_new_file(watcher)


def directory_watches__fanotify():
    os.mkdir("watched")
    # FAN_NONBLOCK and FAN_REPORT_DFID_NAME
    watcher = _if_supported(call(300, 0xC02))
    _if_supported(call(301, watcher, 1, 0x100, -100, b"watched"))
    return _reports_a_new_file(watcher)


def directory_watches__dnotify():
    os.mkdir("watched")
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGIO])
    _if_supported(call(72, os.open("watched", os.O_RDONLY), fcntl.F_NOTIFY, fcntl.DN_CREATE))
    yield
    Path("watched/new").touch()
    assert signal.sigtimedwait([signal.SIGIO], 0)


def _message_queue(is_named):
    name, message = os.urandom(8).hex().encode(), ctypes.create_string_buffer(8)
    queue = _if_supported(call(240, name, os.O_RDWR | os.O_CREAT, 0o600, struct.pack("8q", 0, 1, 8, 0, 0, 0, 0, 0)))
    _must(call(242, queue, b"unread", 6))
    if not is_named:
        _must(call(241, name))
    yield
    call(241, name)
    assert call(243, queue, message, 8) == 6


def message_queues__named():
    return _message_queue(is_named=True)


def message_queues__unlinked():
    return _message_queue(is_named=False)


def asynchronous_io__ring():
    return _stays_open(_if_supported(call(425, 4, ctypes.create_string_buffer(120))))


def asynchronous_io__context():
    context = ctypes.c_ulong()
    _if_supported(call(206, 1, ctypes.byref(context)))
    yield
    _must(call(207, context))


def other_descriptors__namespace():
    return _stays_open(os.open("/proc/self/ns/uts", os.O_RDONLY))


def other_descriptors__ruleset():
    return _stays_open(_if_supported(call(444, struct.pack("Q", 1), 8, 0)))


def _set(name):
    try:
        probe = globals()[name]()
        next(probe)
    except UnsupportedError:
        return iter(["unsupported"])
    return probe


def _read(probe):
    try:
        return list(probe)
    except (AssertionError, OSError) as error:
        return f"failed: {error!r}"


# A child would inherit the shared memory of an earlier probe, and the ends that it closes.
FORKING = ("children", "sessions", "any_ptracer", "unix_sockets", "notifiers", "file_locks")

probes = {name: _set(name) for name in sorted(sys.argv[1:], key=lambda name: name not in FORKING)}
# File objects and time.sleep would read the time stamp counter, which a probe forbids.
pid_file = os.open("kinds.pid", os.O_WRONLY | os.O_CREAT, 0o644)
os.write(pid_file, b"%d\n" % os.getpid())
os.close(pid_file)
while not os.path.exists("stop"):
    LIBC.usleep(20_000)
for name, probe in probes.items():
    print(name, _read(probe), flush=True)
