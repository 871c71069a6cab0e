"""Does what `restic init` does over the REST API, but with a key that is cheap to derive.

restic tunes scrypt to a fixed time, which every later run pays again. The format is described in
https://restic.readthedocs.io/en/stable/100_references.html.
"""

import base64
import hashlib
import json
import os
import subprocess


def run(data, *command):
    return subprocess.run(command, input=data, stdout=subprocess.PIPE, check=True).stdout


def seal(key, value):
    """Encrypts with AES-256-CTR and Poly1305-AES."""
    nonce = os.urandom(16)
    plain = json.dumps(value).encode()
    data = run(plain, "openssl", "enc", "-aes-256-ctr", "-K", key[:32].hex(), "-iv", nonce.hex())
    pad = run(nonce, "openssl", "enc", "-aes-128-ecb", "-nopad", "-K", key[32:48].hex())
    option = "hexkey:" + (key[48:] + pad).hex()
    return nonce + data + run(data, "openssl", "mac", "-binary", "-macopt", option, "POLY1305")


def text(data):
    return base64.b64encode(data).decode()


def post(path, data):
    url = os.environ["RESTIC_REPOSITORY"].removeprefix("rest:") + path
    run(data, "curl", "--fail", "--silent", "--insecure", "--data-binary", "@-", url)


master, salt = os.urandom(64), os.urandom(64)
derived = hashlib.scrypt(os.environb[b"RESTIC_PASSWORD"], salt=salt, n=128, r=8, p=1)
parts = {"encrypt": text(master[:32]), "mac": {"k": text(master[32:48]), "r": text(master[48:])}}
fields = {"kdf": "scrypt", "N": 128, "r": 8, "p": 1, "salt": text(salt)}
key_file = json.dumps(fields | {"data": text(seal(derived, parts))}).encode()
config = {"version": 2, "id": os.urandom(32).hex(), "chunker_polynomial": "25b468838dcb75"}
post("", b"")
post("keys/" + hashlib.sha256(key_file).hexdigest(), key_file)
post("config", seal(master, config))
