"""Makes Kubernetes' objects for idle.py from those that a real K3s has stored, and writes them through etcd's API."""
import os
import socket
import ssl
import struct
import time
import uuid
from pathlib import Path

SAMPLES = Path(__file__).resolve().parent.parent / "src/k3s/objects/stored"
MAGIC = b"k8s\0"
METADATA, SPEC, STATUS = 1, 2, 3


def varint(number):
    encoded = bytearray()
    while number > 127:
        encoded.append(number & 127 | 128)
        number >>= 7
    return bytes([*encoded, number])


def read_varint(stream):
    """Returns the next number of an iterator over bytes, or None at its end."""
    number = 0
    for position, byte in enumerate(stream):
        number |= (byte & 127) << 7 * position
        if byte < 128:
            return number
    return None


def encode(*fields):
    """Encodes pairs of a field number and a number, a text or bytes as protobuf."""
    message = b""
    for tag, value in fields:
        if isinstance(value, int):
            message += varint(tag << 3) + varint(value)
        else:
            data = value.encode() if isinstance(value, str) else value
            message += varint(tag << 3 | 2) + varint(len(data)) + data
    return message


def decode(message):
    stream = iter(message)
    fields = []
    while key := read_varint(stream):
        value = read_varint(stream)
        if key & 7 == 2:
            value = bytes(next(stream) for _ in range(value))
        fields.append((key >> 3, value))
    return fields


def lookup(message, *path):
    for tag in path:
        message = dict(decode(message)).get(tag, b"")
    return message


def replace(message, path, new):
    if not path:
        return new
    return encode(*((tag, replace(old, path[1:], new) if tag == path[0] else old) for tag, old in decode(message)))


class Sample:
    """A stored object with a new name, moved to a board whose name and address are as long as those in the sample."""

    def __init__(self, kind, name, board):
        number = 4 if kind == "worker" else 2
        stored = (SAMPLES / f"{kind}.pb").read_bytes().removeprefix(MAGIC)
        stored = stored.replace(b"pi-%d" % number, board.name.encode())
        self.envelope = stored.replace(b"10.88.0.%d" % number, board.address.encode())
        self.object = lookup(self.envelope, 2)
        self.set([METADATA, 1], name).set([METADATA, 5], str(uuid.uuid4()))

    def set(self, path, value):
        self.object = replace(self.object, path, value)
        return self

    def add(self, part, *fields):
        return self.set([part], lookup(self.object, part) + encode(*fields))

    def __bytes__(self):
        return MAGIC + replace(self.envelope, [2], self.object)


def node(board):
    """Returns a Node that lists 30 images."""
    names = [f"registry.example/app-{number}" for number in range(30)]
    images = [(8, encode((1, f"{name}@sha256:{os.urandom(32).hex()}"), (1, f"{name}:1.0"))) for name in names]
    return Sample("node" if board.is_server else "worker", board.name, board).add(STATUS, *images)


def app(name, board, directory):
    """Returns the objects of an app by their keys. It has a volume unless `directory` is None."""
    owner_name = [METADATA, 13, 3]
    toleration_seconds = [SPEC, 22, 5]
    pod = Sample("files-pod" if directory else "pod", name, board).set(owner_name, name).set(toleration_seconds, 300)
    objects = {f"replicasets/default/{name}": Sample("replica-set", name, board), f"pods/default/{name}": pod}
    if not directory:
        return objects

    claim_of_pod = [SPEC, 1, 2, 10, 1]
    claim_of_volume = [SPEC, 4, 3]
    volume_of_claim = [SPEC, 3]
    local_path = [SPEC, 2, 20, 1]
    annotation = (12, encode((1, "pv.kubernetes.io/provisioned-by"), (2, "rancher.io/local-path")))
    pod.set(claim_of_pod, name)
    volume = Sample("volume", f"pvc-{name}", board).set(local_path, directory).set(claim_of_volume, name)
    objects[f"persistentvolumes/pvc-{name}"] = volume.add(METADATA, annotation)
    objects[f"persistentvolumeclaims/default/{name}"] = Sample("claim", name, board).set(volume_of_claim, f"pvc-{name}")
    return objects


class Client:
    """Makes one gRPC call at a time, whose request fits into one HTTP/2 frame."""

    DATA, HEADERS, RESET, SETTINGS, PING, WINDOW_UPDATE = 0, 1, 3, 4, 6, 8
    END_STREAM, ACK, END_HEADERS = 1, 1, 4

    def __init__(self, address, certificates):
        self.address = address
        self.certificates = certificates
        self.connection = None
        self.revisions = {}

    def send(self, kind, flags, stream, payload):
        self.connection.write(struct.pack(">IBI", len(payload) << 8 | kind, flags, stream) + payload)

    def connect(self):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        context.set_alpn_protocols(["h2"])
        if self.certificates:
            context.load_cert_chain(self.certificates / "client.crt", self.certificates / "client.key")

        tcp = socket.create_connection((self.address, 2379), timeout=30)
        tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
        self.connection = context.wrap_socket(tcp).makefile("rwb")
        self.stream = -1
        self.connection.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        self.send(self.SETTINGS, 0, 0, b"")
        self.send(self.WINDOW_UPDATE, 0, 0, struct.pack(">I", 1 << 30))

    def call_once(self, method, request):
        if not self.connection:
            self.connect()
        self.stream += 2
        headers = {":method": "POST", ":scheme": "https", ":path": f"/etcdserverpb.{method}", ":authority": "bench",
                   "content-type": "application/grpc", "te": "trailers"}
        block = "".join(f"\0{len(name):c}{name}{len(text):c}{text}" for name, text in headers.items())
        self.send(self.HEADERS, self.END_HEADERS, self.stream, block.encode())
        self.send(self.DATA, self.END_STREAM, self.stream, struct.pack(">BI", 0, len(request)) + request)

        response = b""
        while True:
            self.connection.flush()
            length_and_kind, flags, stream = struct.unpack(">IBI", self.connection.read(9))
            length, kind = divmod(length_and_kind, 256)
            payload = self.connection.read(length)
            if kind in (self.SETTINGS, self.PING) and not flags & self.ACK:
                self.send(kind, self.ACK, 0, payload if kind == self.PING else b"")
            elif kind == self.DATA:
                response += payload
            elif stream == self.stream and (kind == self.RESET or flags & self.END_STREAM):
                return response[5:]

    def call(self, method, request):
        for _ in range(180):
            try:
                if response := self.call_once(method, request):
                    return response
            except (OSError, struct.error):
                self.connection = None
            time.sleep(1)
        raise TimeoutError(f"{self.address} has not accepted {method}")

    def write(self, name, value):
        """Writes an object as the API server does: in a transaction that compares its revision."""
        key = f"/registry/{name}"
        put = encode((2, encode((1, key), (2, bytes(value)))))
        get = encode((1, encode((1, key))))
        while True:
            unchanged = encode((2, 2), (3, key), (6, self.revisions.get(key, 0)))
            response = self.call("KV/Txn", encode((1, unchanged), (2, put), (3, get)))
            if lookup(response, 2):
                self.revisions[key] = lookup(response, 1, 3)
                return
            self.revisions[key] = lookup(response, 3, 1, 2, 3) or 0

    def term(self):
        return lookup(self.call("Maintenance/Status", b""), 6)
