#!/usr/bin/env python3
"""Measures the backups of volumes on three real servers, whose data is in three directories.

    bench/volumes.py [app=NAME,...] [scale=1] [trials=20] [day=4] [cores=0.25] [ours=PROGRAM] [k3s=PROGRAM] DIR DIR DIR

`make bench-volumes` runs it on emulated cards. The volume is on pi-1, and an app of volume_apps.py commits five times a
second in the cgroup of a pod. The agent gets `cores` of a processor. After the first backup, `day` backups each follow six
hours' worth of changes, and `trials` more follow back to back. Each of them is restored with plain restic, as
docs/reference/volumes.md describes, and checked by the app. With `k3s`, the writes whose latency is measured go through a real K3s;
otherwise they go directly to the datastore. It needs root.
"""
import asyncio, concurrent.futures, contextlib, glob, http.client, json, os, random, re, shutil, ssl, struct, subprocess, sys, tempfile, threading, time

sys.dont_write_bytecode = True
import volume_apps

OPTIONS = dict(app=",".join(volume_apps.APPS), scale="1", trials="20", day="4", cores="0.25", ours="target/debug/k3s-server", k3s="")
OPTIONS.update(argument.split("=", 1) for argument in sys.argv[1:-3] if not argument.endswith("="))
CARDS, SCALE, PROGRAM = sys.argv[-3:], float(OPTIONS["scale"]), os.path.abspath(OPTIONS["ours"])
WORK = tempfile.mkdtemp(prefix="bench-volumes-", dir="/var/tmp")
VOLUME = f"{WORK}/card/storage/pvc-1"  # The agent refuses a path below /run, where the cards are.
BACKGROUND = ["nice", "-n10", "ionice", "-c2", "-n7"]  # as in the units
UID = os.environ.get("BENCH_POD_UID") or f"{random.getrandbits(64):x}"
IS_V2 = os.path.exists("/sys/fs/cgroup/cgroup.controllers")
POD_CGROUP = f"/sys/fs/cgroup{'' if IS_V2 else '/freezer'}/kubepods-pod{UID}.slice"
AGENT_CGROUP = f"/sys/fs/cgroup{'' if IS_V2 else '/cpu'}/bench-volumes-{UID}"
NAMES = ["db", "store", "storage"]  # what a run creates on a card
children = []


def start(*command, **options):
    log = open(f"{WORK}/log", "a")
    children.append(subprocess.Popen(["setpriv", "--pdeathsig", "KILL", *command], stdout=log, stderr=log, **options))
    return children[-1]


def wait_for(holds):
    deadline = time.monotonic() + 600
    while not holds():
        assert time.monotonic() < deadline, open(f"{WORK}/log").read()[-3000:]
        time.sleep(0.2)


def command(*arguments):
    return [PROGRAM, *arguments, "--config", f"{WORK}/1.yaml"]


def field(number, *content):
    """Encodes a length-delimited protobuf field."""
    data = b"".join(part.encode() if isinstance(part, str) else part for part in content)
    head, length = bytearray(), len(data)
    for value in (number << 3 | 2, length):
        while value > 127:
            head.append(value & 127 | 128)
            value >>= 7
        head.append(value)
    return bytes(head) + data


async def put(pairs, rate):
    """Sends etcd's Put to pi-3 at a fixed rate over one HTTP/2 connection, and returns the latencies."""
    tls = f"{CARDS[2]}/db/tls"
    context = ssl.create_default_context(cafile=f"{tls}/ca.crt")
    context.load_cert_chain(f"{tls}/client.crt", f"{tls}/client.key")
    context.set_alpn_protocols(["h2"])
    reader, writer = await asyncio.open_connection("127.0.0.3", 2379, ssl=context)
    frame = lambda kind, flags, stream, data: struct.pack(">I", len(data))[1:] + struct.pack(">BBI", kind, flags, stream) + data
    writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(4, 0, 0, b"") + frame(8, 0, 0, struct.pack(">I", 1 << 30)))
    headers = {":method": "POST", ":scheme": "https", ":path": "/etcdserverpb.KV/Put", ":authority": "pi-3",
               "content-type": "application/grpc", "te": "trailers"}
    headers = b"".join(bytes([0, len(name)]) + name.encode() + bytes([len(text)]) + text.encode() for name, text in headers.items())
    sent, latencies = {}, []

    async def receive():
        while True:
            head = await reader.readexactly(9)
            data, (kind, flags, stream) = await reader.readexactly(int.from_bytes(head[:3], "big")), struct.unpack(">BBI", head[3:])
            if kind in (4, 6) and not flags & 1:
                writer.write(frame(kind, 1, 0, data if kind == 6 else b""))
            elif kind == 0 and stream in sent:  # Only a successful call has a message.
                latencies.append(time.monotonic() - sent.pop(stream))

    receiver = asyncio.create_task(receive())
    for number, (key, value) in enumerate(pairs):
        message, stream = field(1, key) + field(2, value), 2 * number + 1
        sent[stream] = time.monotonic()
        writer.write(frame(1, 4, stream, headers) + frame(0, 1, stream, struct.pack(">BI", 0, len(message)) + message))
        await asyncio.sleep(1 / rate)
    for _ in range(600):
        await asyncio.sleep(0.05 if sent else 0)
    assert not sent, f"{len(sent)} writes failed"
    receiver.cancel()
    return latencies


def start_cluster():
    for number, card in enumerate(CARDS, 1):
        address, run = f"127.0.0.{number}", f"{WORK}/run-{number}"
        role = "cluster-init: true" if number == 1 else "server: https://127.0.0.1:6443"
        with open(f"{WORK}/{number}.yaml", "w", opener=lambda path, flags: os.open(path, flags, 0o600)) as file:
            file.write(f"{role}\ntoken: a-long-random-text\nnode-name: pi-{number}\nnode-ip: {address}\ndb-dir: {card}/db\n"
                       f"client-listen: {address}:2379\npeer-listen: {address}:2380\nmetrics-listen: {address}:2381\n"
                       "etcd-disable-snapshots: true\nstorage-medium: sd\n")
        os.makedirs(run), os.makedirs(f"{card}/store")
        start("ionice", "-c1", PROGRAM, "server", "--config", f"{WORK}/{number}.yaml", env={"RUNTIME_DIRECTORY": run, "PATH": os.environ["PATH"]})
        wait_for(lambda: subprocess.run([PROGRAM, "member", "list", "--config", f"{WORK}/{number}.yaml"], capture_output=True).returncode == 0)
    subprocess.run(command("volume", "enable", "--keep=2"), check=True, capture_output=True)
    stores = []
    for number, card in enumerate(CARDS, 1):
        wait_for(lambda: os.path.exists(f"{WORK}/run-{number}/volume-store"))
        stores.append(start(*BACKGROUND, PROGRAM, "volume", "store", f"{WORK}/run-{number}/volume-store", f"{card}/store",
                            env={"MALLOC_MMAP_THRESHOLD_": "131072", "PATH": os.environ["PATH"]}))
    annotation = field(12, field(1, "pv.kubernetes.io/provisioned-by"), field(2, "rancher.io/local-path"))
    affinity = field(9, field(1, field(1, field(1, field(1, "kubernetes.io/hostname"), field(2, "In"), field(3, "pi-1")))))
    spec = field(1, field(1, "storage"), field(2, field(1, "1Gi"))) + field(2, field(20, field(1, VOLUME)))
    spec += field(3, "ReadWriteOnce") + field(4, field(2, "bench"), field(3, "data")) + affinity
    kind = field(1, field(1, "v1"), field(2, "PersistentVolume"))
    volume = b"k8s\0" + kind + field(2, field(1, field(1, "pvc-1"), annotation), field(2, spec))
    spec = field(1, field(1, "data"), field(2, field(10, field(1, "data")))) + field(10, "pi-1")
    spec += field(2, field(1, "app"), field(9, field(1, "data")))
    pod = field(1, field(1, "app"), field(3, "bench"), field(5, UID)) + field(2, spec) + field(3, field(1, "Running"))
    pod = b"k8s\0" + field(1, field(1, "v1"), field(2, "Pod")) + field(2, pod)
    asyncio.run(put([("/registry/pods/bench/app", pod), ("/registry/persistentvolumes/pvc-1", volume)], 30))
    return stores


class Kubernetes:
    """A K3s server without a kubelet, on the datastore of pi-3."""
    ADDRESS, PORT = "10.77.0.1", 7443

    def __init__(self, program):
        # K3s needs a default route, and writes below /etc/rancher.
        subprocess.run(["sh", "-ec", f"""ip link add br0 type bridge; ip address add {self.ADDRESS}/24 dev br0; ip link set br0 up
            ip route add default via 10.77.0.254; mkdir upper work
            mount -t overlay etc -o lowerdir=/etc,upperdir=upper,workdir=work /etc"""], cwd=WORK, check=True)
        tls, self.tls, self.local = f"{CARDS[2]}/db/tls", f"{WORK}/k3s/server/tls", threading.local()
        self.server = start(
            program, "server", "--config=/dev/null", "--token=a-long-random-text", f"--data-dir={WORK}/k3s",
            f"--https-listen-port={self.PORT}", "--disable-agent", "--disable-cloud-controller", "--egress-selector-mode=disabled",
            "--kube-controller-manager-arg=controllers=*,-podgc",  # The app's pod has no Node.
            "--disable=coredns,servicelb,traefik,local-storage,metrics-server", "--datastore-endpoint=https://127.0.0.3:2379",
            f"--datastore-cafile={tls}/ca.crt", f"--datastore-certfile={tls}/client.crt", f"--datastore-keyfile={tls}/client.key",
            env={"PATH": os.environ["PATH"]})
        wait_for(self.has_started)

    def has_started(self):
        assert self.server.poll() is None, open(f"{WORK}/log").read()[-3000:]
        try:
            return self.request("GET", "/api/v1/namespaces/default/serviceaccounts/default") == 200
        except (OSError, http.client.HTTPException):
            self.local = threading.local()
            return False

    def request(self, method, path, body=None):
        if not hasattr(self.local, "connection"):
            context = ssl.create_default_context(cafile=f"{self.tls}/server-ca.crt")
            context.load_cert_chain(f"{self.tls}/client-admin.crt", f"{self.tls}/client-admin.key")
            self.local.connection = http.client.HTTPSConnection(self.ADDRESS, self.PORT, context=context, timeout=40)
        self.local.connection.request(method, path, body, {"Content-Type": "application/json"})
        with self.local.connection.getresponse() as response:
            response.read()
            return response.status

    def create(self, data, began):
        body = json.dumps({"metadata": {"name": f"c-{random.getrandbits(64):x}"}, "data": {"text": data.hex()}})
        status = self.request("POST", "/api/v1/namespaces/default/configmaps", body.encode())
        assert status == 201, f"a write failed with status {status}"
        return time.monotonic() - began

    def write(self, pairs, rate):
        """Creates a ConfigMap for each value at a fixed rate, and returns the latencies."""
        with concurrent.futures.ThreadPoolExecutor(100) as clients:
            writes = []
            for _, value in pairs:
                writes.append(clients.submit(self.create, value, time.monotonic()))
                time.sleep(1 / rate)
            return [write.result() for write in writes]


def resident(pid):
    """Returns the resident bytes of a process and its descendants, and those in restic's /tmp."""
    try:
        own = int(open(f"/proc/{pid}/statm").read().split()[1]) * os.sysconf("SC_PAGESIZE")
        own += shutil.disk_usage(f"/proc/{pid}/root/tmp").used if open(f"/proc/{pid}/cmdline").read().startswith("/restic\0") else 0
        return own + sum(resident(child) for tasks in glob.glob(f"/proc/{pid}/task/*/children") for child in open(tasks).read().split())
    except OSError:
        return 0


def run(*arguments):
    """Runs a command, and the agent whenever the daemon asks for it. Returns the success, the output and the peak memory."""
    operator, agent, peak = subprocess.Popen(command("volume", *arguments), stdout=-1, stderr=subprocess.STDOUT, text=True), None, 0
    while operator.poll() is None or (agent and agent.poll() is None):
        if agent and agent.poll() is None:
            peak = max(peak, resident(agent.pid) + shutil.disk_usage(f"{WORK}/scratch").used)
        elif os.path.exists(f"{WORK}/run-1/volume-jobs"):
            agent = start(*volume_apps.within(AGENT_CGROUP), *BACKGROUND, PROGRAM, "volume", "agent", f"{WORK}/run-1", f"{WORK}/scratch",
                          env={"MALLOC_MMAP_THRESHOLD_": "131072", "PATH": os.environ["PATH"]})
        time.sleep(0.1)
    return operator.returncode == 0, operator.stdout.read(), peak


def answer_surveys():
    """Runs the agents of pi-2 and pi-3, for which a restore waits. They must not see the card of pi-1."""
    for number in 2, 3:
        os.mkdir(f"{WORK}/scratch-{number}")
        script = 'mount -t tmpfs card "$0/card"; while sleep 0.2; do [ ! -e "$1/volume-jobs" ] || "$3" volume agent "$1" "$2"; done'
        start("unshare", "--mount", "sh", "-c", script, WORK, f"{WORK}/run-{number}", f"{WORK}/scratch-{number}", PROGRAM)


def restore_by_hand():
    store = next(f"{card}/store" for card in CARDS if os.path.exists(f"{card}/store/pvc-1"))
    manual = open(os.path.join(os.path.dirname(__file__), "../docs/reference/volumes.md")).read()
    script = manual[manual.index("changes=$(restic"):].split("```")[0]
    shutil.rmtree(f"{WORK}/restored", ignore_errors=True), os.mkdir(f"{WORK}/restored")
    variables = dict(RESTIC_REPOSITORY=f"{store}/pvc-1", RESTIC_PASSWORD_FILE=f"{store}/PASSWORD", RESTIC_CACHE_DIR=f"{WORK}/cache")
    subprocess.run(["sh", "-ec", script], cwd=f"{WORK}/restored", env=os.environ | variables, check=True, stdout=subprocess.DEVNULL)
    return f"{WORK}/restored/volume"


def written(cards):
    """Returns the bytes that these cards have taken."""
    subprocess.run(["sync", "-f", *cards], check=True)
    devices = {os.stat(card).st_dev for card in cards}
    return sum(int(open(f"/sys/dev/block/{os.major(it)}:{os.minor(it)}/stat").read().split()[6]) * 512 for it in devices)


def measure():
    os.mkdir(f"{WORK}/card")
    subprocess.run(["mount", "--bind", CARDS[0], f"{WORK}/card"], check=True)
    os.makedirs(VOLUME), os.mkdir(f"{WORK}/scratch")
    subprocess.run(["mount", "-t", "tmpfs", "scratch", f"{WORK}/scratch"], check=True)
    os.chmod(WORK, 0o755)
    app = volume_apps.APPS[OPTIONS["app"]](volume_apps.Place(VOLUME, POD_CGROUP, WORK, SCALE))
    subprocess.run(["sync", "-f", VOLUME], check=True)
    stores, turn, commits = start_cluster(), threading.Lock(), []
    send = Kubernetes(os.path.abspath(OPTIONS["k3s"])).write if OPTIONS["k3s"] else lambda *load: asyncio.run(put(*load))

    def write():
        while True:
            with turn:
                began = time.monotonic()
                commits.append((app.commit(), time.monotonic() - began))
            time.sleep(random.expovariate(5))

    threading.Thread(target=write, daemon=True).start()
    wait_for(lambda: commits)
    day, trials, good, corrupt, peak, wear, latencies = int(OPTIONS["day"]), int(OPTIONS["trials"]), 0, 0, 0, [], []
    staging, pauses = [], []
    for number in range(1 + day + trials):
        if 0 < number <= day:
            with turn:
                app.six_hours()
        subprocess.run(["sync", "-f", VOLUME], check=True)
        # The load's own writes would count as the backup's, so it runs beside the first copy and the first trials.
        has_load, is_running = number == 0 or day < number <= day + 3, True
        pairs = iter(lambda: is_running and (f"/registry/bench/{random.randrange(99)}", random.randbytes(400)), False)
        before, own, oldest, began = written(CARDS[1:]), written(CARDS[:1]), commits[-1][0], time.monotonic()
        with concurrent.futures.ThreadPoolExecutor(1) as thread:
            load = thread.submit(send, pairs if has_load else [], 30)
            try:
                is_done, output, memory = run("backup")
            finally:
                is_running, seconds = False, time.monotonic() - began
        latencies += load.result()
        wear.append(written(CARDS[1:]) - before)
        staging.append(written(CARDS[:1]) - own)
        is_done = is_done and "unverified" not in output
        pauses += [int(it) for found in re.findall(r"paused for ([^;\n]*)", output) for it in re.findall(r"\d+", found)]
        is_sound = not is_done or oldest <= app.newest_if_sound(restore_by_hand())
        good, corrupt, peak = good + is_done, corrupt + (not is_sound), max(peak, memory)
        print(f"{number}: {seconds:.0f} s, {memory / 1e6:.0f} MB of memory, {wear[-1] / 1e6:.0f} and {staging[-1] / 1e6:.0f} MB written,",
              "sound;" if is_sound else "CORRUPT;", output.splitlines()[-1], file=sys.stderr, flush=True)
    turn.acquire()
    answer_surveys()
    began = time.monotonic()
    os.rename(VOLUME, f"{VOLUME}.lost")
    is_done, output, memory = run("restore")
    assert is_done, output
    store_peak = max(int(line.split()[1]) for it in stores for line in open(f"/proc/{it.pid}/status") if "VmHWM" in line)
    latencies.sort()
    print(f"""| {OPTIONS['app']} at scale {SCALE:g}, {subprocess.check_output(['restic', 'version'], text=True).split()[1]} | |\n|---|---|
| corrupt copies | {corrupt} of {good} |
| attempts with a consistent copy | {good} of {1 + day + trials}, with {open(f'{WORK}/log').read().count('is repeated')} repeated passes |
| pauses, and the longest | {len(pauses)}, {max(pauses, default=0)} ms |
| written to the receiver by the first copy, and by each after six hours' changes | {', '.join(f'{it / 1e6:.0f}' for it in wear[:1 + day])} MB |
| written to the app's card during the same copies, with the app's own writes | {', '.join(f'{it / 1e6:.0f}' for it in staging[:1 + day])} MB |
| memory of a backup, of a restore, and of a store | {peak / 1e6:.0f}, {memory / 1e6:.0f} and {store_peak / 1e3:.0f} MB |
| p50 and p99 of {len(latencies)} writes to {'Kubernetes' if OPTIONS['k3s'] else 'the datastore'} during copies | {', '.join(f'{latencies[len(latencies) * it // 100] * 1e3:.0f}' for it in (50, 99))} ms |
| the longest of the app's {len(commits)} commits | {max(seconds for _, seconds in commits) * 1e3:.0f} ms |
| `volume restore` | {time.monotonic() - began:.0f} s |""")
    return corrupt


def measure_each_app():
    """Gives each app empty cards and a network of its own. Every process and mount ends with its run."""
    os.rmdir(WORK)
    assert not any(os.path.exists(f"{card}/{name}") for card in CARDS for name in NAMES), f"the directories must not have {NAMES}"
    os.mkdir(POD_CGROUP), os.mkdir(AGENT_CGROUP)
    try:
        with open(f"{AGENT_CGROUP}/{'cpu.max' if IS_V2 else 'cpu.cfs_quota_us'}", "w") as quota:
            quota.write(str(int(float(OPTIONS["cores"]) * 100_000)))
        isolate = ["unshare", "--net", "--ipc", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-c",
                   'ip link set lo up && mount -t tmpfs shm /dev/shm && "$@"', "sh"]
        statuses = []
        for app in OPTIONS["app"].split(","):
            arguments = [*sys.argv[:-3], f"app={app}", *CARDS]
            statuses.append(subprocess.run([*isolate, sys.executable, *arguments], env=os.environ | {"BENCH_POD_UID": UID}).returncode)
            for card in CARDS:
                for name in NAMES:
                    shutil.rmtree(f"{card}/{name}", ignore_errors=True)
        return any(statuses)
    finally:
        for cgroup in POD_CGROUP, AGENT_CGROUP:
            with contextlib.suppress(OSError):
                os.rmdir(cgroup)


if __name__ == "__main__":
    if "BENCH_POD_UID" not in os.environ:
        sys.exit(measure_each_app())
    try:
        sys.exit(1 if measure() else 0)
    finally:
        for child in children:
            child.kill()
        subprocess.run(["umount", "-l", f"{WORK}/scratch", f"{WORK}/card"], check=False)
        shutil.rmtree(WORK, ignore_errors=True)
