"""Acts as a shell with a terminal, and checks the jobs that it starts through the command in its arguments."""

import fcntl
import os
import pty
import signal
import subprocess
import sys
import termios
import time
from pathlib import Path

# Real-time signals are queued, so one that is delivered twice is printed twice.
PRINT_SIGNALS = """
import os, signal
numbers = [signal.SIGINT, signal.SIGRTMIN, signal.SIGRTMIN + 1]
signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
print(os.getpid(), flush=True)
while True:
    print(int(signal.sigwait(numbers)), flush=True)
"""


class Job:
    """A foreground job, whose output goes to the terminal."""

    def __init__(self, *command: str) -> None:
        self.pid = os.fork()
        if self.pid == 0:
            os.setpgid(0, 0)
            os.tcsetpgrp(terminal, os.getpid())
            for number in (signal.SIGTTOU, signal.SIGINT):
                signal.signal(number, signal.SIG_DFL)
            os.dup2(terminal, 0)
            os.dup2(terminal, 1)
            os.execvp(sys.argv[1], [*sys.argv[1:], *command])

    def expect(self, code: int, status: int) -> None:
        found = os.waitid(os.P_PID, self.pid, os.WEXITED | os.WSTOPPED)
        assert found and (found.si_code, found.si_status) == (code, status), found


def read_number() -> int:
    return int(screen.readline())


def wait_for_state(pid: int, states: str) -> None:
    while True:
        try:
            state = Path(f"/proc/{pid}/stat").read_text().rsplit(") ", 1)[1][0]
        except OSError:
            state = "Z"
        if state in states:
            return
        time.sleep(0.01)


def check_signals_and_stops() -> None:
    job = Job(sys.executable, "-c", PRINT_SIGNALS)
    program = read_number()

    def expect_no_further_signal() -> None:
        os.kill(job.pid, signal.SIGRTMIN + 1)
        assert read_number() == signal.SIGRTMIN + 1

    for target in (job.pid, -job.pid) * 20:
        os.kill(target, signal.SIGRTMIN)
        assert read_number() == signal.SIGRTMIN
    # Some supervisors signal the children of a process first.
    for target in (*map(int, Path(f"/proc/{job.pid}/task/{job.pid}/children").read_text().split()), job.pid):
        os.kill(target, signal.SIGRTMIN)
    assert read_number() == signal.SIGRTMIN
    os.write(keyboard, b"\x03")
    assert read_number() == signal.SIGINT
    expect_no_further_signal()
    for target in (-job.pid, job.pid, program):
        os.write(keyboard, b"\x1a")
        job.expect(os.CLD_STOPPED, signal.SIGTSTP)
        os.kill(target, signal.SIGCONT)
        expect_no_further_signal()
        os.kill(target, signal.SIGSTOP)
        job.expect(os.CLD_STOPPED, signal.SIGSTOP)
        wait_for_state(program, "T")
        os.kill(target, signal.SIGCONT)
        expect_no_further_signal()
    os.kill(job.pid, signal.SIGKILL)
    job.expect(os.CLD_KILLED, signal.SIGKILL)
    wait_for_state(program, "Z")


def check_signal_of_timeout() -> None:
    """timeout(1) signals its child and then its group. The pause lets a wrapper see the two apart."""
    job = Job(sys.executable, "-c", PRINT_SIGNALS)
    read_number()
    gap = 1.0
    while gap >= 0.01:
        started = time.monotonic()
        os.kill(job.pid, signal.SIGINT)
        time.sleep(0.002)
        os.kill(-job.pid, signal.SIGINT)
        gap = time.monotonic() - started
        os.kill(job.pid, signal.SIGRTMIN + 1)
        received = list(iter(read_number, signal.SIGRTMIN + 1))
    assert received == [signal.SIGINT], received
    os.kill(job.pid, signal.SIGKILL)
    job.expect(os.CLD_KILLED, signal.SIGKILL)


def check_stop_that_the_monitor_misses() -> None:
    """SIGCONT discards the pending SIGTSTP of a monitor that has not run in between."""
    job = Job(sys.executable, "-c", PRINT_SIGNALS)
    program = read_number()
    os.kill(job.pid, signal.SIGRTMIN)
    assert read_number() == signal.SIGRTMIN
    monitor = int(Path(f"/proc/{program}/stat").read_text().rsplit(") ", 1)[1].split()[1])
    os.kill(monitor, signal.SIGSTOP)
    wait_for_state(monitor, "T")
    os.kill(-job.pid, signal.SIGTSTP)
    wait_for_state(program, "T")
    while "ShdPnd:\t0000000000000000" not in Path(f"/proc/{job.pid}/status").read_text():
        time.sleep(0.01)
    os.kill(-job.pid, signal.SIGCONT)
    os.kill(job.pid, signal.SIGRTMIN)
    assert read_number() == signal.SIGRTMIN
    os.kill(job.pid, signal.SIGKILL)
    os.waitpid(job.pid, 0)


def check_statuses() -> None:
    Job("sh", "-c", "exit 42").expect(os.CLD_EXITED, 42)
    Job("/no/such/program").expect(os.CLD_EXITED, 127)
    for number in (signal.SIGTERM, signal.SIGPIPE, signal.SIGKILL):
        Job("sh", "-c", f"kill -{int(number)} $$").expect(os.CLD_KILLED, number)


def check_terminal_input() -> None:
    # timeout(1) makes itself the leader of a process group.
    for prefix in ((), ("timeout", "600")):
        job = Job(*prefix, "cat")
        os.write(keyboard, b"7\n")
        assert read_number() == 7
        os.write(keyboard, b"\x04")
        job.expect(os.CLD_EXITED, 0)


def check_pipes() -> None:
    command = [*sys.argv[1:], "sh", "-c", "exec >&-; read -r line"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout and process.stdout.read() == b""


def print_inherited_state() -> None:
    start = ["env", "--ignore-signal=CHLD,HUP,PIPE", "--block-signal=USR1", *sys.argv[1:]]
    subprocess.run([*start, "grep", "-E", "Sig(Blk|Ign)", "/proc/self/status"], check=True)
    subprocess.run([*start, "ls", "/proc/self/fd"], check=True)
    subprocess.run([*start, "sh", "-c", "kill -PIPE $$"], check=True)
    closed = ["sh", "-c", 'exec "$@" <&- >&-', "sh", *start]
    subprocess.run([*closed, "test", "!", "-e", "/dev/stdin", "-a", "!", "-e", "/dev/stdout"], check=True)


if session := os.fork():
    sys.exit(os.waitstatus_to_exitcode(os.waitpid(session, 0)[1]))
os.setsid()
# Python ignores this signal, which the jobs would inherit.
signal.signal(signal.SIGPIPE, signal.SIG_DFL)
keyboard, terminal = pty.openpty()
fcntl.ioctl(terminal, termios.TIOCSCTTY, 0)
modes = termios.tcgetattr(terminal)
modes[3] = modes[3] & ~termios.ECHO | termios.NOFLSH
termios.tcsetattr(terminal, termios.TCSANOW, modes)
signal.signal(signal.SIGTTOU, signal.SIG_IGN)
with open(keyboard, "rb", closefd=False) as screen:
    check_signals_and_stops()
    if "--report" in sys.argv:
        check_signal_of_timeout()
        check_stop_that_the_monitor_misses()
    check_statuses()
    check_terminal_input()
check_pipes()
print_inherited_state()
