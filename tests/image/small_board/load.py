#!/usr/bin/env python3
"""Workloads for an emulated board. Each runs until it is stopped. Sizes are in MiB.

load hold SIZE               takes memory, and tells systemd when it has all of it
load leak SIZE PER_SECOND    takes SIZE at once, and then more and more, for two minutes at most
load run FILE SIZE           holds SIZE, and uses FILE as a program uses its code; prints its pauses
load query FILE              reads pages of FILE from the card, and prints how long each took
"""
import mmap
import os
import random
import signal
import socket
import sys
import time

# Like a real heap, this compresses to about a third.
MIB = (os.urandom(1400) + bytes(2696)) * 256
held = []


def take(size):
    held.extend(bytearray(MIB) for _ in range(int(size)))


def notify_ready():
    if "NOTIFY_SOCKET" not in os.environ:
        return
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.sendto(b"READY=1", os.environ["NOTIFY_SOCKET"])


def hold(size):
    take(size)
    notify_ready()
    time.sleep(86400)


def leak(size, per_second):
    take(size)
    # Without a protection, the board may stall for ever. The kernel ends this process on SIGALRM even then.
    signal.alarm(120)
    while True:
        take(1)
        time.sleep(1 / float(per_second))


def run(path, size):
    take(size)
    code = mmap.mmap(os.open(path, os.O_RDONLY), 0, prot=mmap.PROT_READ)
    pages = range(0, len(code), 4096)
    sum(code[page] for page in pages)
    notify_ready()
    while True:
        began = time.monotonic()
        sum(code[page] for page in random.choices(pages, k=300))
        sum(block[random.getrandbits(20)] for block in held)
        pause = time.monotonic() - began
        if pause > 0.5:
            print(f"{pause:.1f}", flush=True)
        time.sleep(0.25)


def query(path):
    table = os.open(path, os.O_RDONLY)
    while True:
        began = time.monotonic()
        os.posix_fadvise(table, 0, 0, os.POSIX_FADV_DONTNEED)
        os.pread(table, 4096, random.randrange(os.fstat(table).st_size))
        print(f"{time.monotonic() - began:.1f}", flush=True)
        time.sleep(0.1)


{"hold": hold, "leak": leak, "run": run, "query": query}[sys.argv[1]](*sys.argv[2:])
