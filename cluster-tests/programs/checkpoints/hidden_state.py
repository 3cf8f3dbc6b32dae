"""hidden_state.py NAME ACTION: creates state that /proc does not show, writes NAME.pid, and waits for the file `stop`."""

import ctypes
import mmap
import os
import struct
import sys
import threading
import time

LIBC = ctypes.CDLL(None, use_errno=True)
SEM_UNDO = 0x1000
CLONE_SYSVSEM = 0x40000


def checked(result: int) -> int:
    assert result >= 0, os.strerror(ctypes.get_errno())
    return result


def restrict(action: str) -> None:
    """Sets no_new_privs or enters a Landlock domain that forbids creating directories, for the calling thread."""
    if os.geteuid() != 0:
        checked(LIBC.prctl(38, 1, 0, 0, 0))
    if action != "no-new-privs":
        rules = checked(LIBC.syscall(444, struct.pack("Q", 1 << 7), 8, 0))
        checked(LIBC.syscall(446, rules, 0))
        os.close(rules)


def operate(semaphores: int, change: int, flags: int) -> None:
    checked(LIBC.semop(semaphores, struct.pack("Hhh", 199, change, flags), 1))


def wait(until: str = "stop") -> None:
    with open(f"{name}.pid", "w") as file:
        print(os.getpid(), file=file)
    while not os.path.exists(until):
        time.sleep(0.01)


def restrict_and_wait() -> None:
    restrict(action)
    wait()


def hold_and_wait() -> None:
    """Holds a semaphore of an existing set, in a list of adjustments that no other thread shares."""
    checked(LIBC.unshare(CLONE_SYSVSEM))
    operate(int(numbers[0]), 1, SEM_UNDO)
    wait()


if __name__ == "__main__":
    name, action, *numbers = sys.argv[1:]
    if action in ("landlock", "no-new-privs"):
        restrict_and_wait()
    elif action == "landlock-in-thread":
        threading.Thread(target=restrict_and_wait).start()
    elif action == "landlock-later":
        wait(until="restrict")
        name = "restricted"
        restrict_and_wait()
    elif action == "hold":
        hold_and_wait()
    elif action == "hold-in-thread":
        threading.Thread(target=hold_and_wait).start()
    elif action == "seal":
        semaphores = checked(LIBC.semget(0, 200, 0o600))
        operate(semaphores, 1, SEM_UNDO)
        # IPC_SET, with the owner and the mode of a `struct semid_ds`.
        checked(LIBC.semctl(semaphores, 0, 1, struct.pack("i5I80x", 0, os.getuid(), os.getgid(), 0, 0, 0o400)))
        wait()
        checked(LIBC.semctl(semaphores, 0, 0))
    elif action == "semaphore":
        # The first number is the initial value, and each other one a change with SEM_UNDO.
        semaphores = checked(LIBC.semget(0, 200, 0o600))
        operate(semaphores, int(numbers[0]), 0)
        for number in numbers[1:]:
            operate(semaphores, int(number), SEM_UNDO)
        wait()
        print(LIBC.semctl(semaphores, 199, 12))
    else:
        writes = action == "write"
        descriptor = os.open("/dev/shm/shared", os.O_RDWR if writes else os.O_RDONLY)
        memory = mmap.mmap(descriptor, 4096, prot=mmap.PROT_READ | (mmap.PROT_WRITE if writes else 0))
        wait()
