"""A node in namespaces of this machine."""

import os
import subprocess
from pathlib import Path

from .cgroup import Group
from .install import Tools
from .system import BenchmarkError, Command, output_of

NAMESPACES = ["--net", "--mount", "--pid", "--ipc", "--uts", "--cgroup"]
ROOT_ENV = {"PATH": "/run/bin:/usr/bin:/bin:/usr/sbin:/sbin", "HOMING_STATE_DIR": "/run/state"}
USER_ID = 65534
USER_ENV = {
    "PATH": ROOT_ENV["PATH"],
    "HOME": "/mnt/run",
    "TMPDIR": "/mnt/run/tmp",
    "LANG": "C.UTF-8",
    "USER": "nobody",
    "SHELL": "/bin/bash",
    "PYTHON": "/mnt/python/bin/python",
}


class Node:
    """A node, which ends with `parent`. Only the first has the files of `work`, at /mnt."""

    def __init__(self, parent: Group, number: int, tools: Tools, work: Path) -> None:
        self.name = f"n{number}"
        self.address = f"10.9.0.{number}"
        self.group = parent.child(self.name)
        unshare = [*self.group.launcher(), "unshare", *NAMESPACES, "--fork", "--mount-proc"]
        arguments: Command = [self.name, self.address, tools.homing, work, tools.python_env]
        self._boot = subprocess.Popen(
            [*unshare, "bash", Path(__file__).with_name("boot.sh"), *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        assert self._boot.stdout
        if (line := self._boot.stdout.readline()) != "up\n":
            raise BenchmarkError(f"{self.name} did not start: {line}")
        self.pid = int(output_of(["pgrep", "-P", str(self._boot.pid)]))
        self._enter = ["nsenter", "-t", str(self.pid), *NAMESPACES, "--"]

        init = self.group.child("init")
        while outside := set(self.group.pids()) - set(init.pids()):
            for pid in outside:
                init.add(pid)
        self.group.control_children()
        self.programs = self.group.child("programs")
        self.deputies = self.group.child("deputies")

    def shell(self, script: str) -> str:
        """Runs a script as root, outside the node's quota."""
        return output_of([*self._enter, "sh", "-ec", script], ROOT_ENV)

    def start_agent(self, flags: Command, logs: Path, is_recording: bool) -> None:
        command = [*self.group.child("system").launcher(), *self._enter, "homing", "agent", *flags]
        env = ROOT_ENV | {name: value for name, value in os.environ.items() if name == "HOMING_LOG"}
        if is_recording:
            env["HOMING_DECISIONS"] = str(logs / f"{self.name}.decisions")
        with open(logs / f"{self.name}.log", "w") as log:
            subprocess.Popen(command, env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def start_as_user(self, script: str, env: dict[str, str], logs: Path) -> subprocess.Popen[bytes]:
        """Starts a script that can use the workload's definitions, and logs its output."""
        as_user = ["setpriv", f"--reuid={USER_ID}", f"--regid={USER_ID}", "--clear-groups"]
        script = f"cd; prepare() {{ :; }}; result() {{ :; }}; . ../workload; {script}"
        with open(logs / "stdout", "a") as stdout, open(logs / "stderr", "a") as stderr:
            return subprocess.Popen(
                [*self.programs.launcher(), *self._enter, *as_user, "bash", "-c", script],
                env=USER_ENV | env,
                stdin=subprocess.DEVNULL,
                stdout=stdout,
                stderr=stderr,
                start_new_session=True,
            )

    def received_bytes(self) -> int:
        lines = Path(f"/proc/{self.pid}/net/dev").read_text().splitlines()[2:]
        return sum(int(fields[1]) for fields in map(str.split, lines) if fields[0] != "lo:")
