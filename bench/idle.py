#!/usr/bin/env python3
"""Measures the processor time of an idle cluster, and of three members of etcd that get the same writes meanwhile.

Each board is a set of namespaces with all processes of k3s-server, on a network without a way out. There is no K3s and no systemd:
this script writes Kubernetes' objects, renews the leases, and starts the units. docs/reference/performance.md has the method.
It needs root, and for the backups restic, bubblewrap and a fifth of the file system of /var/tmp free.
"""
import argparse
import contextlib
import json
import os
import random
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
import traceback
import uuid
from collections import Counter, namedtuple
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import TCPServer

sys.dont_write_bytecode = True
import idle_objects as objects

Size = namedtuple("Size", "workers pods volumes")
# The processor seconds of each unit, and the bytes that a board has sent and that its daemon has written.
Usage = namedtuple("Usage", "seconds sent written")
SIZES = {"usual": Size(2, 80, 10), "large": Size(25, 800, 100), "64-workers": Size(64, 800, 100)}
PROJECT = Path(__file__).resolve().parent.parent
SWITCH = "10.88.0.254"
CLUSTER_ADDRESS = "10.88.0.200"
K3S_VERSION = "v1.36.3+k3s1"
WORK_VARIABLE = "BENCH_IDLE_DIRECTORY"

# The interval of the volumes' surveys (`INTERVAL` in src/volumes/rules/survey.rs). A shorter measurement would miss some of them.
SURVEY_SECONDS = 300

# All boards share this machine, so only a few volume agents run at a time.
AGENTS = threading.Semaphore(3)

# A board has its own /etc, /usr, /run, /tmp and /var/lib. $1 is the board's name, $2 its program, and $3 the project.
BOARD_SETUP = """
hostname "$1"
mount -t tmpfs memory memory
for tree in etc usr; do
    mkdir memory/$tree memory/$tree.work
    mount -t overlay board -o lowerdir=/$tree,upperdir=memory/$tree,workdir=memory/$tree.work /$tree
done
for empty in /run /etc/k3s /etc/rancher /etc/systemd/system /usr/local/bin; do
    mkdir -p $empty
    mount -t tmpfs -o mode=755 empty $empty
done
: >"/usr/bin/${2##*/}"
mount --bind -o ro "$2" "/usr/bin/${2##*/}"
cp "$3"/systemd/*.* /etc/systemd/system
mount --bind card /var/lib
mount -t tmpfs empty /tmp
mount -t sysfs -o ro sysfs /sys
mount -t tmpfs empty /sys/fs/cgroup
echo ready
exec sleep infinity
"""


def shell(script):
    subprocess.run(["sh", "-ec", script], check=True)


def in_background(function, *arguments):
    threading.Thread(target=function, args=arguments, daemon=True).start()


def wait_for(what, holds, interval=3):
    deadline = time.monotonic() + 1800
    while not holds():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited in vain for {what}")
        time.sleep(interval)


class Board:
    """The name and the address of a board, and after `create` its namespaces."""

    def __init__(self, number, network):
        self.is_server = number <= 3
        self.name = f"pi-{number}" if self.is_server else f"w-{number:02}"
        self.address = f"10.{network}.{number // 9}.{number % 9 + 1}"
        self.port = f"port-{network}-{number}"
        self.directory = Path(os.environ[WORK_VARIABLE], self.port)
        self.units = {}  # the name of each running unit, by its process id
        self.ended_seconds = Counter()  # the processor time of the runs that have ended, by unit
        self.accounting = threading.Lock()

    def create(self, program):
        for name in ("memory", "card"):
            (self.directory / name).mkdir(parents=True)
        command = ["unshare", "--net", "--mount", "--uts", "sh", "-ec", BOARD_SETUP, "sh", self.name, program, PROJECT]
        holder = subprocess.Popen(command, cwd=self.directory, stdout=subprocess.PIPE)
        if not holder.stdout.readline():
            raise OSError(f"cannot create the namespaces of {self.name}")

        self.root = Path(f"/proc/{holder.pid}/root")
        self.enter = ["nsenter", f"--target={holder.pid}", "--net", "--mount", "--uts", "env", "-i",
                      "PATH=/usr/local/bin:/usr/sbin:/usr/bin", "MALLOC_MMAP_THRESHOLD_=131072", "MALLOC_TRIM_THRESHOLD_=131072"]
        shell(f"ip link add {self.port} up master switch type veth peer name eth0 netns {holder.pid}")
        self.run("sh", "-ec", f"ip link set lo up; ip link set eth0 up; ip address add {self.address}/15 dev eth0; "
                              f"ip route add default via {SWITCH}").check_returncode()

    def run(self, *command):
        return subprocess.run([*self.enter, *command], stdin=subprocess.DEVNULL, capture_output=True, text=True)

    def start(self, unit, command, stdin=subprocess.DEVNULL):
        with open(self.directory / "log", "a") as log:
            # Linux divides the processor among sessions first. On a busy machine, one share does not sustain a quorum.
            has_own_share = self.is_server or unit == "volume-agent"
            process = subprocess.Popen([*self.enter, *command.split()], stdin=stdin, stdout=log, stderr=log, start_new_session=has_own_share)
        with self.accounting:
            self.units[process.pid] = unit
        return process

    def run_unit(self, unit, command):
        """Runs a unit until it ends, and keeps its processor time."""
        process = self.start(unit, command)
        # The process is reaped under the lock, so that `processor_seconds` counts it exactly once.
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        with self.accounting:
            _, process.returncode, usage = os.wait4(process.pid, 0)
            self.ended_seconds[self.units.pop(process.pid)] += usage.ru_utime + usage.ru_stime

    def write(self, name, text, mode=0o644):
        path = self.root / name.lstrip("/")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(mode)

    def processes(self):
        """Returns the name of each running unit by its process id, and the feature process of a daemon."""
        processes = dict(self.units)
        for pid in self.units:
            for children in Path(f"/proc/{pid}/task").glob("*/children"):
                with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                    for child in children.read_text().split():
                        if Path(f"/proc/{child}/cmdline").read_bytes() == b"k3s-server-features\0":
                            processes[int(child)] = "features"
        return processes

    def processor_seconds(self):
        """Returns the processor time of each unit, including its earlier runs and its child processes."""
        with self.accounting:
            seconds = self.ended_seconds.copy()
            for pid, unit in self.processes().items():
                clock_of_process = ~pid << 3 | 2  # as clock_getcpuclockid(3) returns it
                # These are `cutime` and `cstime` of proc_pid_stat(5).
                ticks_of_children = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[13:15]
                seconds[unit] += time.clock_gettime(clock_of_process) + sum(map(int, ticks_of_children)) / os.sysconf("SC_CLK_TCK")
        return seconds

    def anonymous_mib(self):
        """Returns the memory of all running units. A process that has just ended has none."""
        with self.accounting:
            texts = [Path(f"/proc/{pid}/status").read_text() for pid in self.processes()]
        return sum(number_after("RssAnon:", text) for text in texts if "RssAnon:" in text) / 1024

    def usage(self):
        sent = int((self.root / "sys/class/net/eth0/statistics/tx_bytes").read_text())
        return Usage(self.processor_seconds(), sent, number_after("write_bytes:", Path(f"/proc/{self.daemon.pid}/io").read_text()))


def number_after(label, text):
    return int(text.split(label)[1].split()[0])


class Cluster:
    """The writes that both datastores get."""

    def __init__(self, size, network):
        self.size = size
        self.boards = [Board(number, network) for number in range(1, size.workers + 4)]
        self.servers = self.boards[:3]
        self.certificates = None

    def measured_boards(self):
        return self.servers

    def client(self, number=0):
        return objects.Client(self.servers[number % 3].address, self.certificates)

    def renew(self, client, key, value, interval):
        client.write(key, value)
        due = time.monotonic() + random.Random(key).uniform(0, interval)
        while True:
            time.sleep(max(0, due - time.monotonic()))
            client.write(key, value)
            due += interval

    def fill(self):
        for number, board in enumerate(self.boards):
            lease = objects.Sample("lease", board.name, board)
            in_background(self.renew, self.client(number), f"minions/{board.name}", objects.node(board), 300)
            in_background(self.renew, self.client(number), f"leases/kube-node-lease/{board.name}", lease, 10)
        for name in ("kube-controller-manager", "kube-scheduler", "k3s-cloud-controller-manager"):
            lease = objects.Sample("lease", name, self.servers[0])
            in_background(self.renew, self.client(), f"leases/kube-system/{name}", lease, 2)

        with ThreadPoolExecutor(16) as pool:
            list(pool.map(self.add_apps, range(len(self.boards))))

    def add_apps(self, position):
        board = self.boards[position]
        client = self.client(position)
        for number in range(position, self.size.pods, len(self.boards)):
            name = f"app-{number}"
            directory = self.make_volume(board, name) if number < self.size.volumes else None
            for key, value in objects.app(name, board, directory).items():
                client.write(key, value)

    def make_volume(self, board, name):
        return f"/var/lib/rancher/k3s/storage/pvc-{name}_default_{name}"


class Etcd(Cluster):
    name = "etcd"

    def start(self, program):
        """Starts the members with the timeouts that K3s gives its etcd."""
        members = ",".join(f"{board.name}=https://{board.address}:2380" for board in self.servers)
        for board in self.servers:
            url = f"https://{board.address}"
            board.create(program)
            board.daemon = board.start("daemon", f"""etcd --name={board.name} --data-dir=/var/lib/etcd --initial-cluster={members}
                --listen-client-urls={url}:2379 --advertise-client-urls={url}:2379 --auto-tls
                --listen-peer-urls={url}:2380 --initial-advertise-peer-urls={url}:2380 --peer-auto-tls
                --heartbeat-interval=500 --election-timeout=5000 --snapshot-count=10000 --log-level=error""")


class Receiver(BaseHTTPRequestHandler):
    def do_POST(self):
        notification = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        print("notification:", notification["message"])
        self.send_response_only(200)
        self.end_headers()


class Appliance(Cluster):
    name = "k3s-server"

    def start(self, program):
        in_background(TCPServer((SWITCH, 8000), Receiver).serve_forever)
        settings = {"token": uuid.uuid4().hex, "cluster-servers": [board.address for board in self.servers],
                    "storage-medium": "sd", "status-page": True, "notify-url": f"http://{SWITCH}:8000/",
                    "cluster-address": CLUSTER_ADDRESS}
        self.certificates = self.servers[0].directory / "card/k3s-server/tls"

        for board in self.servers:
            self.boot(board, program, settings)
        for board in self.boards:
            if not board.is_server:
                self.boot(board, program, {**settings, "agent": True})
            wait_for(f"the handover on {board.name}", lambda: board.run("k3s-server", "k3s", "prepare").returncode == 0)
            (board.root / "run/k3s-server-handover/k3s.run").symlink_to(uuid.uuid4().hex)
            board.start("probe", "RUNTIME_DIRECTORY=/run/k3s-server-probe k3s-server k3s probe-board")
            board.start("memory", "k3s-server k3s reserve-memory")
            if board is self.servers[0]:
                # The other handovers wait for the first K3s.
                self.client().write(f"minions/{board.name}", objects.node(board))
        wait_for("the workers", lambda: self.count("workers", "answers") == self.size.workers)

    def measured_boards(self):
        """Returns the servers and the first worker."""
        return self.boards[:4]

    def boot(self, board, program, settings):
        board.create(program)
        for unit in ("", "-handover", "-memory", "-probe", "-volume-agent"):
            (board.root / f"run/k3s-server{unit}").mkdir()
        for unit in ("-memory", "-volumes"):
            (board.root / f"var/lib/k3s-server{unit}").mkdir()
        self.write_cgroups(board)

        facts = {"node": board.name, "k3s": K3S_VERSION, "boot": str(uuid.uuid4()), "certificates_end": int(time.time()) + 365 * 86400}
        board.write("/run/k3s-server-turn/state", json.dumps({"facts": facts}))
        board.write("/etc/k3s/config.yaml", "".join(f"{key}: {json.dumps(value)}\n" for key, value in settings.items()), 0o600)
        # These two may be links, which would lead to the machine's own files from here.
        for name, text in {"machine-id": uuid.uuid4().hex, "resolv.conf": f"nameserver {SWITCH}"}.items():
            (board.root / "etc" / name).unlink(missing_ok=True)
            board.write(f"/etc/{name}", text + "\n")
        board.write("/usr/local/bin/k3s", f"#!/bin/sh\necho 'k3s version {K3S_VERSION} (0)'\n", 0o755)
        board.write("/usr/local/bin/systemctl", "#!/bin/sh\n", 0o755)

        in_background(self.run_path_unit, board, "volume-agent", "volume-jobs", "agent /run/k3s-server /run/k3s-server-volume-agent", AGENTS)
        if board.is_server:
            store = "store /run/k3s-server/volume-store /var/lib/k3s-server-volumes"
            in_background(self.run_path_unit, board, "volume-store", "volume-store", store, threading.Semaphore())
            in_background(self.run_address_unit, board)
        board.daemon = board.start("daemon", "RUNTIME_DIRECTORY=/run/k3s-server k3s-server server")

    def write_cgroups(self, board):
        """Writes ordinary files in place of the cgroups of the board's pods, which the memory reserve reads."""
        pods = [f"/kubepods-pod{number}.slice" for number in range(self.size.pods // len(self.boards))]
        for cgroup in ["", *pods]:
            for name, text in {"max": "max", "current": "1048576", "stat": "anon 1048576"}.items():
                board.write(f"/sys/fs/cgroup/kubepods.slice{cgroup}/memory.{name}", text + "\n")

    def run_path_unit(self, board, unit, trigger, arguments, permits):
        while True:
            time.sleep(1)
            if (board.root / "run/k3s-server" / trigger).exists():
                with permits:
                    board.run_unit(unit, f"k3s-server volume {arguments}")

    def run_address_unit(self, board):
        listener = socket.create_server(f"{board.root}/run/k3s-server-cluster-address.sock", family=socket.AF_UNIX)
        while True:
            with listener.accept()[0] as connection:
                board.start("address", "k3s-server address serve", stdin=connection)

    def make_volume(self, board, name):
        directory = super().make_volume(board, name)
        board.write(f"{directory}/data", os.urandom(50_000).hex())
        return directory

    def status(self):
        output = self.servers[0].run("k3s-server", "status", "-o", "json").stdout
        return json.loads(output or "{}").get("cluster") or {}

    def count(self, entries, flag):
        return sum(entry[flag] for entry in self.status().get(entries, []))

    def back_up(self):
        """Makes the first backup of every volume. Returns whether no backup has failed, and no election was held."""
        term = self.client().term()
        began = time.monotonic()
        self.servers[0].run("k3s-server", "volume", "enable").check_returncode()

        failures = set()

        def has_ended():
            status = self.status()
            failures.update(it["sentence"] for it in status.get("conditions", []) if it["id"] == "volume-backup-failed")
            return failures or sum(volume["has_copy"] for volume in status.get("volume_backups", [])) == self.size.volumes

        wait_for("a copy of every volume", has_ended, interval=10)
        elections = self.client().term() - term
        print(f"backups of {self.size.volumes} volumes: {time.monotonic() - began:.0f} s, {len(failures)} failed, "
              f"{elections} elections", *failures, sep="\n")
        return not failures and not elections


def measure(clusters, seconds):
    """Prints the cost of every server and of one worker, and returns the largest share of a core among each cluster's servers."""
    boards = [board for cluster in clusters for board in cluster.measured_boards()]
    before = {board: board.usage() for board in boards}
    time.sleep(seconds)
    after = {board: board.usage() for board in boards}

    shares = {}
    print("| Board | Share of a core | By unit | Anonymous memory | Sent | Written |\n|---|---:|---|---:|---:|---:|")
    for cluster in clusters:
        for board in cluster.measured_boards():
            used = after[board].seconds - before[board].seconds
            shares[board] = used.total() / seconds
            by_unit = ", ".join(f"{unit} {part / seconds:.2%}" for unit, part in used.most_common())
            sent = (after[board].sent - before[board].sent) / seconds / 1000
            written = (after[board].written - before[board].written) / seconds / 1000
            print(f"| {cluster.name} on {board.name} | {shares[board]:.2%} | {by_unit} | {board.anonymous_mib():.1f} MiB "
                  f"| {sent:.0f} kB/s | {written:.0f} kB/s |")
    return [max(shares[board] for board in cluster.servers) for cluster in clusters]


def isolate():
    """Runs this script again in new namespaces, so that all boards end with it."""
    if WORK_VARIABLE not in os.environ:
        with tempfile.TemporaryDirectory(prefix="bench-idle-", dir="/var/tmp") as directory:
            command = ["setpriv", "--pdeathsig=KILL", "unshare", "--net", "--pid", "--kill-child", "--mount-proc"]
            # The shell reaps the orphans of restic's sandboxes.
            command += ["sh", "-c", '"$@"; exit $?', "sh"]
            sys.exit(subprocess.call([*command, sys.executable, "-u", *sys.argv], env={**os.environ, WORK_VARIABLE: directory}))

    def abort(failure):
        traceback.print_exception(failure.exc_value)
        os._exit(1)

    threading.excepthook = abort
    shell(f"ip link set lo up; ip link add switch up address 02:88:00:00:00:fe type bridge; ip address add {SWITCH}/15 dev switch")


def newest_etcd():
    return max(PROJECT.glob("target/etcd/*/etcd"), key=lambda path: [int(part) for part in path.parent.name.split(".")])


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", help="the binary of k3s-server")
    parser.add_argument("size", choices=SIZES)
    parser.add_argument("--etcd", help="the binary of etcd; by default the newest that .ci/setup has unpacked")
    parser.add_argument("--seconds", type=int, default=SURVEY_SECONDS, help="the duration of the measurement")
    parser.add_argument("--no-backups", action="store_true", help="turn volume backups off")
    options = parser.parse_args()
    isolate()

    size = SIZES[options.size]
    ours = Appliance(size, network=88)
    etcd = Etcd(size, network=89)
    for cluster, program in ((ours, options.program), (etcd, options.etcd or newest_etcd())):
        cluster.start(shutil.copy(program, Path(os.environ[WORK_VARIABLE], cluster.name)))
        if cluster is ours and options.no_backups:
            # Backups are on by default, and would begin with the first volume.
            ours.servers[0].run("k3s-server", "volume", "disable").check_returncode()
        cluster.fill()
    if not options.no_backups and not ours.back_up():
        sys.exit(1)

    time.sleep(30)
    our_share, etcd_share = measure([ours, etcd], options.seconds)
    print(f"The busiest server takes {our_share / etcd_share:.2f} times as much as etcd's, at a load of {os.getloadavg()[0]:.1f}.")
    print(ours.servers[0].run("k3s-server", "status").stdout, end="")
    if ours.count("workers", "answers") != size.workers:
        sys.exit("The figures are invalid, because a worker has stopped reporting.")
    if options.no_backups and ours.count("volume_backups", "has_copy"):
        sys.exit("The figures are invalid, because a volume has been backed up.")


if __name__ == "__main__":
    main()
