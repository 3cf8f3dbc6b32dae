"""Four nodes with equal CPU quotas, their network and their agents."""

import json
import re
import statistics
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

from .cgroup import Group
from .install import Tools
from .node import Node
from .system import BenchmarkError, output_of, read_or_empty, wait_until

NODES = 4
GOSSIP_S = 2


class Cluster(ExitStack):
    """At first only the home node, without an agent. Leaving the context ends all nodes."""

    def __init__(self, tools: Tools, work: Path) -> None:
        super().__init__()
        self._tools = tools
        self._work = work
        self.guests: list[Node] = []
        with ExitStack() as cleanup:
            self._group = cleanup.enter_context(closing(Group.top_level(f"nodes-{work.name}")))
            self._group.prioritize()
            self._group.control_children()
            self.home = Node(self._group, 1, tools, work)
            self.home.shell("ip link add br0 up address 02:00:00:00:00:01 type bridge")
            self.home.shell(f"ip addr add {self.home.address}/24 dev br0")
            self.push(cleanup.pop_all())

    def add_guests(self) -> None:
        for number in range(2, NODES + 1):
            guest = Node(self._group, number, self._tools, self._work)
            link = f"{guest.name} up master br0 type veth peer name eth0 netns {guest.pid}"
            output_of(f"nsenter -t {self.home.pid} --net ip link add {link}".split())
            guest.shell(f"ip addr add {guest.address}/24 dev eth0; ip link set eth0 up")
            self.guests.append(guest)

    def add_delay(self, nominal_us: float) -> float:
        """Lengthens the round trip between home and each guest. Returns the measured increase."""
        direct_us = self._round_trip_us()
        # Timers fire late, so a trial determines how much less to request.
        with self._delay_line(self.guests[0], nominal_us):
            excess_us = self._round_trip_us() - direct_us - nominal_us
        for guest in self.guests:
            self.enter_context(self._delay_line(guest, max(0, nominal_us - excess_us)))
        return self._round_trip_us() - direct_us

    def start_agents(self, cores: float, is_balancing: bool, logs: Path, is_recording: bool = False) -> None:
        home = self.home
        flags = ["--no-config", "--speed", "1", "--cpus", str(cores)]
        flags += [] if is_balancing else ["--no-balance"]
        token = home.shell(f"homing init --listen {home.address} --uses {NODES} 2>&1").split()[-1]
        home.start_agent(flags, logs, is_recording)
        self._wait_for_nodes(1)
        for count, guest in enumerate(self.guests, 2):
            guest.shell(f"homing join {home.address} {token} --listen {guest.address}")
            guest.start_agent(flags, logs, is_recording)
            self._wait_for_nodes(count)
        time.sleep(GOSSIP_S)
        for guest in self.guests:
            guest.group.limit(cores)

    def events(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.home.shell("homing events --json").splitlines()]

    def _wait_for_nodes(self, count: int) -> None:
        wait_until(
            lambda: self.home.shell("homing nodes || true").count(" ok") >= count,
            f"{count} nodes are up",
        )

    def _round_trip_us(self) -> float:
        replies = self.home.shell(f"ping -n -c 100 -i 0.002 {self.guests[0].address}")
        return 1000 * statistics.median(map(float, re.findall(r"time=([\d.]+)", replies)))

    @contextmanager
    def _delay_line(self, guest: Node, round_trip_us: float) -> Iterator[None]:
        device = f"delay-{guest.name}"
        arguments = f"{round_trip_us / 2:.0f} {device} {self.home.pid} {guest.pid}".split()
        with subprocess.Popen(
            [self._tools.delay_line, *arguments], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        ) as line:
            if not line.stdout or not line.stdout.readline():
                raise BenchmarkError("the delay line did not start")
            for node, other in ((self.home, guest), (guest, self.home)):
                node.shell(f"ip link set {device} txqueuelen 10000 up")
                node.shell(f"ip route add {other.address} dev {device} src {node.address}")
            yield


class HomeThrottle:
    """Holds home to its quota by throttling only the programs that compute there.

    A plain quota would delay each forwarded call until home's next period, which a real machine
    does not. So the agent, wardens and deputies never wait, and the programs repay their time.
    """

    def __init__(self, home: Node, cores: float) -> None:
        self._home = home
        self._cores = cores
        self._debt_s = 0.0
        self._last = (time.monotonic(), home.group.cpu_s())
        home.programs.limit(cores)

    def adjust(self) -> None:
        home = self._home
        for pid in home.programs.pids():
            if _is_traced(pid):
                home.deputies.add(pid)
        for pid in home.deputies.pids():
            if not _is_traced(pid):
                home.programs.add(pid)
        then, before_s = self._last
        now, used_s = self._last = (time.monotonic(), home.group.cpu_s())
        self._debt_s = max(0, self._debt_s + used_s - before_s - self._cores * (now - then))
        home.programs.limit(max(0.01, self._cores - 2 * self._debt_s))


def _is_traced(pid: int) -> bool:
    return "TracerPid:\t0\n" not in read_or_empty(f"/proc/{pid}/status")
