"""Changes the tree in the current directory at random, or describes it. See round_trip.rs."""
import hashlib, os, random, shutil, stat, struct, sys

NAMES = [b"a", b"data.db", b"with space", b"-rf", b"new\nline", b"st*r?[x]", b"back\\slash", b"caf\xe9", "größe".encode(),
         b"$(x)'\"", b".hidden", b"n" * 200]
ENTRIES = [(1, 6, -1), (2, 4, 1234), (4, 4, -1), (16, 6, -1), (32, 0, -1)]
ACL = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in ENTRIES)
CAPABILITY = struct.pack("<5I", 0x02000000, 1 << 10, 0, 0, 0)


def walk():
    return sorted(os.path.join(top, name) for top, dirs, files in os.walk(b".") for name in dirs + files)


def change():
    """Makes one change."""
    entries = walk()
    having = lambda is_kind: [path for path in entries if is_kind(os.lstat(path).st_mode)]
    directories, files = [b"."] + having(stat.S_ISDIR), having(stat.S_ISREG)
    parent = random.choice([path for path in directories if len(path) < 800])
    new = os.path.join(parent, random.choice(NAMES) + b"%d" % random.randrange(1000))
    file, any_ = random.choice(files or [None]), random.choice(entries or [None])
    action = random.choice("create create create mkdir mkdir write resize link symlink fifo rename remove replace "
                           "owner mode time attribute".split())
    if os.path.lexists(new):
        return
    if action == "create" or not file:
        with open(new, "wb") as out:
            out.write(random.randbytes(random.choice([0, 1, 4096, 65536, random.randrange(300_000)])))
    elif action == "mkdir":
        os.mkdir(new)
    elif action == "write":
        with open(file, "r+b") as out:
            out.seek(random.choice([0, random.randrange(2_000_000)]))
            out.write(random.choice([random.randbytes, bytes])(random.randrange(100_000)))
    elif action == "resize":
        os.truncate(file, random.randrange(random.choice([5000, 3_000_000])))
    elif action == "link":
        os.link(file, new)
    elif action == "symlink":
        os.symlink(random.choice([b"/etc/passwd", b"../a", b"t" * 300]), new)
    elif action == "fifo":
        os.mkfifo(new)
    elif action == "rename" and not new.startswith(any_ + b"/"):
        os.rename(any_, new)
    elif action in ("remove", "replace"):
        shutil.rmtree(any_) if any_ in directories else os.remove(any_)
        if action == "replace":
            random.choice([os.mkdir, os.mkfifo, lambda path: open(path, "w").close()])(any_)
    elif action == "owner":
        os.lchown(any_, random.choice([0, 999, 100_000]), random.choice([0, 65534]))
    elif action == "mode":
        os.chmod(random.choice(files + directories), random.randrange(0o10000))
    elif action == "time":
        os.utime(any_, ns=(0, random.randrange(-10**18, 2 * 10**18)), follow_symlinks=False)
    elif action == "attribute":
        name, value = random.choice([("user.note", random.randbytes(20)), ("user.empty", b""),
                                     ("system.posix_acl_access", ACL), ("security.capability", CAPABILITY)])
        os.setxattr(file if name == "security.capability" else random.choice(files + directories), name, value)


def describe():
    first_names = {}
    for path in [b"."] + walk():
        found = os.lstat(path)
        content = os.readlink(path) if stat.S_ISLNK(found.st_mode) else None
        if stat.S_ISREG(found.st_mode):
            with open(path, "rb") as file:
                content = hashlib.sha256(file.read()).hexdigest(), first_names.setdefault(found.st_ino, path)
        names = sorted(os.listxattr(path, follow_symlinks=False))
        attributes = [(name, os.getxattr(path, name, follow_symlinks=False)) for name in names]
        print(path, oct(found.st_mode), found.st_uid, found.st_gid, found.st_mtime_ns, content, attributes)


if sys.argv[1] == "change":
    random.seed(sys.argv[2])
    for _ in range(int(sys.argv[3])):
        change()
else:
    describe()
