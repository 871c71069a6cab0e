#!/usr/bin/env python3
"""Counts the calls that fail on a slow link or in a change of leader, for k3s-server and for etcd with K3s' timeouts.

    bench/links.py [only=WORD,...] [seconds=40] [ours=PROGRAM] [etcd=DIRECTORY]

Three servers run in network namespaces without a way out. This program is their switch, and delays or narrows the link of one of
them. Through each server go one write and one linearizable read a second, each with ten seconds to finish. The cases
named "under load" send 20 writes a second through each server for 15 s instead. It needs root.
"""
import fcntl
import heapq
import itertools
import json
import os
import select
import struct
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Callable

OPTIONS = {"only": "", "seconds": "40", "ours": "target/release/k3s-server", "etcd": "target/etcd/3.5.30"}
OPTIONS.update(argument.split("=", 1) for argument in sys.argv[1:])

SERVERS = range(3)
CALL_SECONDS = 10
START_SECONDS = 120
TWO_MEGABITS = 250_000
LOAD_SECONDS = 15
LOAD_WRITES_PER_SECOND = 20
# The log of a home with apps after half an hour.
LONG_LOG_ENTRIES = 16_000
# A narrow link drops the packets that would wait longer than this.
QUEUE_SECONDS = 0.4
TUNSETIFF, TAP_WITHOUT_HEADER = 0x400454CA, 0x1002


@dataclass
class Link:
    round_trip: float = 0
    bytes_per_second: float = float("inf")
    is_plugged: bool = True
    # The link holds its frames until this monotonic time, as Wi-Fi does during a scan.
    paused_until: float = 0


class Switch:
    """Passes Ethernet frames between one TAP device for each server."""

    def __init__(self) -> None:
        self.links = [Link() for _ in SERVERS]
        self.namespaces: list[subprocess.Popen] = []
        self.taps = [self.add_port(number) for number in SERVERS]
        self.busy_until: dict[tuple[int, str], float] = {}
        self.frames: list[tuple[float, int, int, bytes]] = []
        self.sequence = itertools.count()
        threading.Thread(target=self.run, daemon=True).start()

    def add_port(self, number: int) -> int:
        holder = subprocess.Popen(
            ["setpriv", "--pdeathsig", "KILL", "unshare", "--net", "sh", "-c", "echo; exec sleep infinity"], stdout=subprocess.PIPE
        )
        holder.stdout.readline()
        self.namespaces.append(holder)

        tap = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH", b"eth0", TAP_WITHOUT_HEADER))
        subprocess.run(["ip", "link", "set", "eth0", "netns", str(holder.pid)], check=True)
        setup = f"ip link set lo up; ip link set eth0 address 02:00:00:00:00:0{number} up; ip address add {address(number)}/24 dev eth0"
        subprocess.run([*self.enter(number), "sh", "-ec", setup], check=True)
        return tap

    def enter(self, number: int) -> list[str]:
        return ["nsenter", f"--net=/proc/{self.namespaces[number].pid}/ns/net"]

    def run(self) -> None:
        while True:
            wait = max(0, self.frames[0][0] - time.monotonic()) if self.frames else None
            for tap in select.select(self.taps, [], [], wait)[0]:
                self.forward(self.taps.index(tap), os.read(tap, 2048))
            while self.frames and self.frames[0][0] <= time.monotonic():
                _, _, receiver, frame = heapq.heappop(self.frames)
                os.write(self.taps[receiver], frame)

    def forward(self, sender: int, frame: bytes) -> None:
        is_multicast = frame[0] & 1
        for receiver in SERVERS:
            if receiver == sender or not (is_multicast or frame[5] == receiver):
                continue
            arrival = self.cross(sender, "out", time.monotonic(), len(frame))
            if arrival is not None:
                arrival = self.cross(receiver, "in", arrival, len(frame))
            if arrival is not None:
                heapq.heappush(self.frames, (arrival, next(self.sequence), receiver, frame))

    def cross(self, number: int, direction: str, now: float, length: int) -> float | None:
        """Returns the time at which a frame has crossed a link, or None if it is lost."""
        link = self.links[number]
        if not link.is_plugged:
            return None
        now = max(now, link.paused_until)
        if link.bytes_per_second == float("inf"):
            return now + link.round_trip / 2

        start = max(now, self.busy_until.get((number, direction), 0))
        if start - now > QUEUE_SECONDS:
            return None
        self.busy_until[number, direction] = start + length / link.bytes_per_second
        return self.busy_until[number, direction] + link.round_trip / 2


def address(number: int) -> str:
    return f"10.66.0.{number + 1}"


class Cluster:
    """The servers of one store. A subclass says how they are started and called."""

    def __init__(self, switch: Switch, directory: str) -> None:
        self.switch = switch
        self.directory = directory
        self.processes: dict[int, subprocess.Popen] = {}

    def command(self, number: int) -> list[str]:
        raise NotImplementedError

    def client_flags(self, number: int) -> list[str]:
        raise NotImplementedError

    def join(self, number: int) -> None:
        self.start(number)
        self.wait_until_serving(number)

    def start(self, number: int) -> None:
        with open(f"{self.directory}/{number}.log", "a") as log:
            command = [*self.switch.enter(number), "setpriv", "--pdeathsig", "KILL", *self.command(number)]
            # In the clients' scheduler group, a server would starve behind hundreds of etcdctl processes.
            self.processes[number] = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True)

    def kill(self, number: int) -> None:
        process = self.processes.pop(number)
        process.kill()
        process.wait()

    def call(self, number: int, *arguments: str, value: bytes = b"") -> subprocess.CompletedProcess:
        etcdctl = [f"{OPTIONS['etcd']}/etcdctl", f"--command-timeout={CALL_SECONDS}s", *self.client_flags(number)]
        return subprocess.run([*self.switch.enter(number), *etcdctl, *arguments], input=value, capture_output=True, check=False)

    def repeat_call(self, number: int, *arguments: str) -> bytes:
        deadline = time.monotonic() + START_SECONDS
        while (result := self.call(number, *arguments)).returncode != 0:
            if time.monotonic() > deadline:
                raise TimeoutError(f"server {number} does not serve: {result.stderr[-200:]!r}")
            time.sleep(0.5)
        return result.stdout

    def wait_until_serving(self, number: int) -> None:
        self.repeat_call(number, "put", "ready", "yes")

    def status(self, number: int) -> dict:
        return json.loads(self.repeat_call(number, "endpoint", "status", "-w", "json"))[0]["Status"]

    def leader(self) -> int:
        for number in self.processes:
            status = self.status(number)
            if status["leader"] == status["header"]["member_id"]:
                return number
        raise RuntimeError("there is no leader")

    def follower(self) -> int:
        leader = self.leader()
        return next(number for number in self.processes if number != leader)


class Ours(Cluster):
    def command(self, number: int) -> list[str]:
        role = "cluster-init: true" if number == 0 else f"server: https://{address(0)}:6443"
        config = f"{self.directory}/{number}.yaml"
        with open(config, "w") as file:
            file.write(f"node-name: pi-{number}\nnode-ip: {address(number)}\ndb-dir: {self.directory}/{number}\n")
            file.write(f"data-dir: {self.directory}/none\ntoken: a-long-secret-text\n{role}\n")
        return [OPTIONS["ours"], "server", "--config", config]

    def client_flags(self, number: int) -> list[str]:
        tls = f"{self.directory}/{number}/tls"
        return ["--endpoints=https://127.0.0.1:2379", f"--cacert={tls}/ca.crt", f"--cert={tls}/client.crt", f"--key={tls}/client.key"]


class Etcd(Cluster):
    def command(self, number: int) -> list[str]:
        peer = f"https://{address(number)}:2380"
        members = ",".join(f"pi-{other}=https://{address(other)}:2380" for other in range(number + 1))
        return [
            f"{OPTIONS['etcd']}/etcd",
            f"--name=pi-{number}",
            f"--data-dir={self.directory}/{number}",
            "--heartbeat-interval=500",
            "--election-timeout=5000",
            "--peer-auto-tls",
            f"--listen-peer-urls={peer}",
            f"--initial-advertise-peer-urls={peer}",
            f"--initial-cluster={members}",
            f"--initial-cluster-state={'existing' if number else 'new'}",
        ]

    def client_flags(self, number: int) -> list[str]:
        return []

    def join(self, number: int) -> None:
        if number > 0:
            self.repeat_call(0, "member", "add", f"pi-{number}", f"--peer-urls=https://{address(number)}:2380")
        super().join(number)


def count_failures(cluster: Cluster) -> str:
    """Calls every running server, and describes the calls that have failed."""
    began = time.monotonic()
    calls = []
    with ThreadPoolExecutor(max_workers=2 * len(SERVERS) * (CALL_SECONDS + 2)) as pool:
        for second in range(int(OPTIONS["seconds"])):
            time.sleep(max(0, began + second - time.monotonic()))
            for number in cluster.processes:
                for arguments in (("put", f"key-{number}", str(second)), ("get", "ready")):
                    calls.append((second, pool.submit(cluster.call, number, *arguments)))

    failed = [second for second, call in calls if call.result().returncode != 0]
    return f"{len(failed)} of {len(calls)}" + (f", until {failed[-1]} s" if failed else "")


def count_failed_writes(cluster: Cluster, servers: list[int], event: Callable[[], None]) -> str:
    """Writes a new key with every call, and causes the event after three seconds."""
    threading.Timer(3, event).start()
    began = time.monotonic()
    calls = []
    with ThreadPoolExecutor(max_workers=len(servers) * LOAD_WRITES_PER_SECOND * (CALL_SECONDS + 2)) as pool:
        for turn in range(LOAD_SECONDS * LOAD_WRITES_PER_SECOND):
            time.sleep(max(0, began + turn / LOAD_WRITES_PER_SECOND - time.monotonic()))
            calls += [pool.submit(cluster.call, number, "put", f"load/{number}/{turn}", "value") for number in servers]

    failed = sum(call.result().returncode != 0 for call in calls)
    stored = json.loads(cluster.repeat_call(servers[0], "get", "--prefix", "load/", "-w", "json")).get("kvs", [])
    twice = sum(key["version"] > 1 for key in stored)
    return f"{failed} of {len(calls)}; {len(stored)} were applied, {twice} twice"


def leader_dies_under_load(cluster: Cluster, leader: int, link: Link) -> str:
    def cut_power() -> None:
        cluster.switch.links[leader] = link
        cluster.kill(leader)

    return count_failed_writes(cluster, [number for number in SERVERS if number != leader], cut_power)


def leader_pauses_under_load(cluster: Cluster, leader: int, _link: Link) -> str:
    def pause() -> None:
        cluster.switch.links[leader] = Link(paused_until=time.monotonic() + 3.5)

    return count_failed_writes(cluster, list(SERVERS), pause)


def fill_log(cluster: Cluster, leader: int) -> None:
    etcdctl = [f"{OPTIONS['etcd']}/etcdctl", *cluster.client_flags(leader), "check", "perf", "--load=m"]
    with subprocess.Popen([*cluster.switch.enter(leader), *etcdctl], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as load:
        while cluster.status(leader)["raftIndex"] < LONG_LOG_ENTRIES:
            if load.poll() is not None:
                raise TimeoutError(f"the log has fewer than {LONG_LOG_ENTRIES} entries after a minute of writes")
            time.sleep(0.5)
        load.kill()


def return_after_election(cluster: Cluster, slow: int, link: Link) -> str:
    leader = cluster.leader()
    fill_log(cluster, leader)
    cluster.wait_until_serving(slow)
    cluster.kill(slow)
    for _ in range(5):
        cluster.wait_until_serving(leader)

    successor = next(number for number in cluster.processes if number != leader)
    cluster.repeat_call(leader, "move-leader", f"{cluster.status(successor)['header']['member_id']:x}")

    cluster.switch.links[slow] = link
    began = time.monotonic()
    cluster.start(slow)
    # A write can be answered by the leader, but a read needs the follower's own log.
    cluster.repeat_call(slow, "get", "ready")
    return f"serves after {time.monotonic() - began:.0f} s"


def steady(cluster: Cluster, slow: int, link: Link) -> str:
    cluster.switch.links[slow] = link
    return count_failures(cluster)


def large_object(cluster: Cluster, slow: int, link: Link) -> str:
    leader = cluster.leader()
    cluster.switch.links[slow] = link
    threading.Thread(target=cluster.call, args=(leader, "put", "secret"), kwargs={"value": os.urandom(1_000_000)}).start()
    return count_failures(cluster)


def leader_dies(cluster: Cluster, slow: int, link: Link) -> str:
    leader = cluster.leader()
    cluster.switch.links[slow] = link
    time.sleep(5)
    cluster.switch.links[leader] = Link(is_plugged=False)
    cluster.kill(leader)
    return count_failures(cluster)


def leader_stops(cluster: Cluster, slow: int, link: Link) -> str:
    leader = cluster.processes.pop(cluster.leader())
    cluster.switch.links[slow] = link
    threading.Timer(5, leader.terminate).start()
    return count_failures(cluster)


def restart(cluster: Cluster, slow: int, link: Link) -> str:
    cluster.switch.links[slow] = link
    cluster.kill(slow)
    return after_start(cluster, lambda: cluster.start(slow), slow)


def join(cluster: Cluster, slow: int, link: Link) -> str:
    cluster.call(0, "put", "secret", value=os.urandom(1_000_000))
    cluster.switch.links[slow] = link
    return after_start(cluster, lambda: cluster.join(slow), slow)


def after_start(cluster: Cluster, start: Callable[[], None], number: int) -> str:
    began = time.monotonic()
    start()
    cluster.wait_until_serving(number)
    return f"serves after {time.monotonic() - began:.0f} s; then {count_failures(cluster)}"


NARROW = Link(bytes_per_second=TWO_MEGABITS)
Event = Callable[[Cluster, int, Link], str]
CASES: list[tuple[str, Event, Callable[[Cluster], int], Link]] = [
    ("1 MB, follower with 2 Mbit/s", large_object, Cluster.follower, NARROW),
    ("1 MB, leader with 2 Mbit/s", large_object, Cluster.leader, NARROW),
    ("leader with 600 ms", steady, Cluster.leader, Link(0.6)),
    ("leader with 1 s", steady, Cluster.leader, Link(1)),
    ("follower with 1 s", steady, Cluster.follower, Link(1)),
    ("leader dies, fast links", leader_dies, Cluster.follower, Link()),
    ("leader dies, follower with 450 ms", leader_dies, Cluster.follower, Link(0.45)),
    ("leader dies, follower with 1 s", leader_dies, Cluster.follower, Link(1)),
    ("leader stops, follower with 1 s", leader_stops, Cluster.follower, Link(1)),
    ("leader with 1 s stops", leader_stops, Cluster.leader, Link(1)),
    ("leader loses power under load", leader_dies_under_load, Cluster.leader, Link(is_plugged=False)),
    ("leader pauses for 3.5 s under load", leader_pauses_under_load, Cluster.leader, Link()),
    ("follower with 1 s returns after an election", return_after_election, Cluster.follower, Link(1)),
    ("restart with 1 s", restart, Cluster.follower, Link(1)),
    ("join with 1 s", join, lambda _: 2, Link(1)),
    ("join with 2 Mbit/s", join, lambda _: 2, NARROW),
]


def measure(switch: Switch, store: type[Cluster], event: Event, choose: Callable[[Cluster], int], link: Link) -> str:
    switch.links = [Link() for _ in SERVERS]
    with tempfile.TemporaryDirectory(prefix="bench-links-", dir="/var/tmp") as directory:
        cluster = store(switch, directory)
        try:
            for number in SERVERS[:2] if event is join else SERVERS:
                cluster.join(number)
            return event(cluster, choose(cluster), link)
        except TimeoutError as error:
            return str(error)
        finally:
            for number in list(cluster.processes):
                cluster.kill(number)


def main() -> None:
    if "BENCH_LINKS_ISOLATED" not in os.environ:
        os.execvpe("unshare", ["unshare", "--net", sys.executable, *sys.argv], os.environ | {"BENCH_LINKS_ISOLATED": "1"})

    switch = Switch()
    print("| Failed calls | k3s-server | etcd |\n|---|---|---|")
    for name, *case in CASES:
        if any(word in name for word in OPTIONS["only"].split(",")):
            print(f"| {name} | {measure(switch, Ours, *case)} | {measure(switch, Etcd, *case)} |", flush=True)


main()
