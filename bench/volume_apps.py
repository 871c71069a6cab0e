"""The apps whose volumes volumes.py backs up.

An app is created with a Place. `commit` makes one change and returns its number, and `six_hours` makes the changes of that
time at once. `newest_if_sound` starts the app on a restored directory, lets it check its data, and returns the number of the
newest change, or 0 if the data is damaged.
"""
import base64, collections, glob, http.server, json, os, random, signal, sqlite3, subprocess, sys, threading, time, urllib.parse, urllib.request

Place = collections.namedtuple("Place", "volume cgroup work scale")
NOBODY = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"]
SIX_HOURS = 21_600  # commits, at one a second


def within(cgroup):
    """Returns the prefix that runs a command in a cgroup."""
    return ["sh", "-ec", 'echo 0 >"$0/cgroup.procs"; exec "$@"', cgroup]


def get(url, data=None):
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, data, timeout=120) as response:
        return response.read().decode()


class Server:
    """An app with a server process. `copy` is 0 for the live one, and 1 for the one on a restored directory."""

    def __init__(self, place):
        self.place, self.log = place, open(f"{place.work}/apps.log", "a")

    def run(self, *command):
        return subprocess.run(command, cwd="/", text=True, check=True, stdout=subprocess.PIPE, stderr=self.log).stdout

    def session(self, *command):
        return subprocess.Popen(command, cwd="/", text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=1)

    def start(self, copy, command, probe):
        server = subprocess.Popen([*([] if copy else within(self.place.cgroup)), *command], cwd="/", stdout=self.log, stderr=self.log)
        while server.poll() is None:
            try:
                probe()
                return server
            except (OSError, subprocess.CalledProcessError):
                time.sleep(0.5)
        raise OSError(f"{command} has ended: {open(self.log.name).read()[-2000:]}")

    def newest_if_sound(self, directory):
        server = None
        try:
            server = self.serve(directory, 1)
            return self.check()
        except (OSError, subprocess.CalledProcessError) as error:
            print(error, file=sys.stderr)
            return 0
        finally:
            if server:
                server.send_signal(self.STOP), server.wait()

    STOP = signal.SIGKILL

    def six_hours(self):
        pass


class Postgres(Server):
    """Transfers between random accounts of pgbench's table of 300 MB, whose sum must stay 0."""
    BIN, STOP = max(glob.glob("/usr/lib/postgresql/*/bin"), default=""), signal.SIGQUIT

    def psql(self, copy, *statements):
        return [*NOBODY, f"{self.BIN}/psql", "-qAt", "-h127.0.0.1", f"-p{5432 + copy}", "postgres", *(f"-c{it}" for it in statements)]

    def serve(self, directory, copy):
        if copy:  # The file names a process that still runs on this machine. In a new container it names none.
            os.remove(f"{directory}/postmaster.pid")
        command = [*NOBODY, f"{self.BIN}/postgres", "-D", directory, f"-p{5432 + copy}", "-k", "", "-h127.0.0.1"]
        return self.start(copy, command, lambda: self.run(*self.psql(copy, "select 1")))

    def __init__(self, place):
        super().__init__(place)
        self.rows = max(1, round(20 * place.scale)) * 100_000
        os.chown(place.volume, 65534, 65534)
        self.run(*NOBODY, f"{self.BIN}/initdb", "--no-sync", "-D", place.volume)
        self.serve(place.volume, 0)
        self.run(*NOBODY, f"{self.BIN}/pgbench", "-iq", "-Idt", "-h127.0.0.1", "postgres")
        # pgbench would fill its rows with blanks, which compress far better than an app's data.
        self.run(*self.psql(0, f"insert into pgbench_accounts select id, 1, 0, md5(id::text) from generate_series(1, {self.rows}) id",
                            "alter table pgbench_accounts add primary key (aid)", "vacuum"))
        self.run(*self.psql(0, "create extension amcheck; create table history(id serial primary key)", "checkpoint"))
        self.client = self.session(*self.psql(0))

    def transfer(self, count):
        accounts = random.sample(range(1, self.rows + 1), 2 * count)
        change = "update pgbench_accounts set abalance = abalance + {} where aid = any('{{{}}}');".format
        print("begin;", change(1, ",".join(map(str, accounts[:count]))), change(-1, ",".join(map(str, accounts[count:]))),
              "insert into history default values returning id; commit;", "checkpoint;" if count > 1 else "", "select 1;", file=self.client.stdin)
        return [int(self.client.stdout.readline()) for _ in range(2)][0]

    def commit(self):
        return self.transfer(1)

    def six_hours(self):
        self.transfer(int(SIX_HOURS * min(self.place.scale, 1)))

    def check(self):
        found = self.run(*self.psql(1, "select count(bt_index_check(indexrelid, true)) > 0 from pg_index",
                                    "select count(*) from verify_heapam('pgbench_accounts')",
                                    "select count(*), sum(abalance) from pgbench_accounts", "select max(id) from history")).split()
        return found[:3] == ["t", "0", f"{self.rows}|0"] and int(found[3])


class MariaDb(Server):
    """Transfers between 50,000 accounts, with InnoDB's default redo log of 96 MiB."""

    def sql(self, copy, *options):
        return ["mariadb", "--no-defaults", "-nNB", "-h127.0.0.1", f"-P{3306 + copy}", "-uroot", *options]

    def serve(self, directory, copy):
        command = [*NOBODY, "/usr/sbin/mariadbd", "--no-defaults", f"--datadir={directory}", f"--port={3306 + copy}",
                   "--bind-address=127.0.0.1", f"--socket=@bench-{copy}", f"--pid-file={directory}/pid"]
        return self.start(copy, command, lambda: self.run(*self.sql(copy, "-eselect 1")))

    def __init__(self, place):
        super().__init__(place)
        os.chown(place.volume, 65534, 65534)
        self.run(*NOBODY, "mariadb-install-db", "--no-defaults", f"--datadir={place.volume}", "--auth-root-authentication-method=normal")
        self.serve(place.volume, 0)
        self.run(*self.sql(0, """-ecreate database app; use app; create table history(id int primary key auto_increment);
            create table accounts(id int primary key, balance int, text char(100), key(balance));
            insert into accounts select seq, 0, md5(seq) from seq_0_to_49999"""))
        self.client = self.session(*self.sql(0, "app"))

    def commit(self):
        one, other = random.sample(range(50_000), 2)
        print(f"""begin; update accounts set balance = balance + 1 where id = {one}; update accounts set balance = balance - 1
            where id = {other}; insert into history values (); commit; select last_insert_id();""", file=self.client.stdin)
        return int(self.client.stdout.readline())

    def check(self):
        found = self.run(*self.sql(1, "app", """-echeck table accounts, history extended;
            select count(*), sum(balance) from accounts; select max(id) from history""")).split()
        return found[3:8:4] + found[8:10] == ["OK", "OK", "50000", "0"] and int(found[10])


class Prometheus(Server):
    """45,000 series from 15 targets, which are scraped every five seconds. A change is a sample of the clock."""

    def serve(self, directory, copy):
        jobs = [dict(job_name=f"job-{it}", static_configs=[dict(targets=["127.0.0.1:9100"])]) for it in range(0 if copy else 15)]
        with open(f"{self.place.work}/prometheus-{copy}.yml", "w") as file:
            json.dump({"global": {"scrape_interval": "5s"}, "scrape_configs": jobs}, file)
        command = ["prometheus", f"--config.file={file.name}", f"--storage.tsdb.path={directory}", f"--web.listen-address=127.0.0.1:{9090 + copy}"]
        return self.start(copy, command, lambda: get(f"http://127.0.0.1:{9090 + copy}/-/ready"))

    def __init__(self, place):
        super().__init__(place)
        series = range(int(3000 * place.scale))
        pages = ["".join(f'metric_{it % 50}{{n="{it}"}} {random.random()}\n' for it in series) for _ in range(7)]

        class Target(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                self.send_response(200), self.send_header("Content-Type", "text/plain; version=0.0.4"), self.end_headers()
                self.wfile.write(f"{random.choice(pages)}clock {int(time.time())}\n".encode())

            def log_message(self, *_):
                pass

        threading.Thread(target=http.server.ThreadingHTTPServer(("127.0.0.1", 9100), Target).serve_forever, daemon=True).start()
        self.serve(place.volume, 0)
        while not self.commit():
            time.sleep(1)

    def commit(self, copy=0):
        query = urllib.parse.quote("max(max_over_time(clock[1h]))")
        result = json.loads(get(f"http://127.0.0.1:{9090 + copy}/api/v1/query?query={query}"))["data"]["result"]
        return int(float(result[0]["value"][1])) if result else 0

    def check(self):
        return "prometheus_tsdb_wal_corruptions_total 0" in get("http://127.0.0.1:9091/metrics") and self.commit(1)


class Etcd(Server):
    """8 MB of values and a counter, in the newest etcd that .ci/setup has unpacked."""
    PROGRAM = os.path.abspath(max(glob.glob("target/etcd/3.*/etcd"), key=lambda it: list(map(int, it.split("/")[2].split("."))), default="etcd"))

    def call(self, copy, method, **fields):
        body = json.dumps({name: base64.b64encode(value).decode() for name, value in fields.items()})
        return json.loads(get(f"http://127.0.0.1:{12379 + copy}/v3/{method}", body.encode()))

    def serve(self, directory, copy):
        url = f"http://127.0.0.1:{12379 + copy}"
        command = [self.PROGRAM, f"--data-dir={directory}", f"--listen-client-urls={url}", f"--advertise-client-urls={url}",
                   f"--listen-peer-urls=http://127.0.0.1:{12390 + copy}"]
        return self.start(copy, command, lambda: self.call(copy, "kv/range", key=b"n"))

    def __init__(self, place):
        super().__init__(place)
        self.serve(place.volume, 0)
        self.values = {b"large-%d" % it: random.randbytes(800_000) for it in range(10)}
        for key, value in self.values.items():
            self.call(0, "kv/put", key=key, value=value)

    def commit(self):
        return int(self.call(0, "kv/put", key=b"n", value=b"x")["header"]["revision"])

    def check(self):
        value = lambda key: base64.b64decode(self.call(1, "kv/range", key=key)["kvs"][0]["value"])
        return all(value(key) == it for key, it in self.values.items()) and int(self.call(1, "maintenance/hash")["header"]["revision"])


class Sqlite:
    """A history of 300 sensors with four indexes, as Home Assistant keeps it, and small files: 300 MB and 5,000 at scale 1."""
    JOURNAL, SHARE = "wal", 1
    ADD = """with recursive new(id) as (select coalesce(max(id), 0) + 1 from states union all select id + 1 from new limit ?)
        insert into states select id, abs(random() % 300) * abs(random() % 300) / 300, id * 0.2, abs(random() % 4000) / 100.0,
        id - abs(random() % 300), printf('%06x', id) || randomblob(10),
        printf('{"unit":"C","class":"measurement","n":%d}', abs(random() % 999)) from new"""

    def __init__(self, volume, scale):
        self.volume, self.scale = volume, scale * self.SHARE
        self.db = sqlite3.connect(f"{volume}/app.db", isolation_level=None)
        self.db.executescript("""pragma cache_size=-400000; pragma journal_mode=off; pragma synchronous=off;
            create table states(id integer primary key, sensor, at, state, former, context, attributes); create table padding(a);""")
        self.db.execute(self.ADD, [int(1_800_000 * min(self.scale, 1))])
        for _ in range(int(300 * max(self.scale - 1, 0))):
            self.db.execute("insert into padding values (randomblob(1000000))")
        self.db.executescript(f"""create index a on states(sensor, at); create index b on states(at); create index c on states(former);
            create index d on states(context); pragma journal_mode={self.JOURNAL}; pragma synchronous=normal;""")
        self.write_files(range(int(5000 * self.scale)))

    def write_files(self, numbers):
        for number in numbers:
            os.makedirs(f"{self.volume}/files/{number % 50}", exist_ok=True)
            with open(f"{self.volume}/files/{number % 50}/{number}", "w") as file:
                file.write(random.randbytes(random.randrange(200, 4000)).hex())

    def commit(self):
        self.db.execute(self.ADD, [1])
        return self.db.execute("select max(id) from states").fetchone()[0]

    def six_hours(self):
        """Adds the rows of six hours, and purges as many of the oldest."""
        for _ in range(6):
            self.db.execute(self.ADD, [int(18_000 * min(self.scale, 1))])
            self.db.execute("delete from states where id < (select min(id) from states) + ?", [int(18_000 * min(self.scale, 1))])
        self.write_files(random.sample(range(int(5000 * self.scale)), int(420 * min(self.scale, 1))))

    @staticmethod
    def newest_if_sound(directory):
        db = sqlite3.connect(f"{directory}/app.db")
        try:
            db.execute("pragma cache_size=-400000")
            return db.execute("pragma integrity_check(1)").fetchone()[0] == "ok" and db.execute("select max(id) from states").fetchone()[0]
        except sqlite3.DatabaseError:
            return 0


class SqliteWal(Sqlite):
    """The same history with 100 MB."""
    SHARE = 1 / 3


class SqliteRollback(SqliteWal):
    JOURNAL = "delete"


class Thumbnails(Sqlite):
    """The same history with 30 MB, beside 200,000 idle files in 2,000 directories."""
    SHARE, DIRECTORY = 1 / 10, "thumbnails/{}"

    def __init__(self, volume, scale):
        for number in range(int(200_000 * scale)):
            directory = f"{volume}/{self.DIRECTORY.format(number // 100)}"
            os.makedirs(directory, exist_ok=True)
            with open(f"{directory}/{number}.jpg", "w") as file:
                file.write(str(number))
        super().__init__(volume, scale)


class FlatThumbnails(Thumbnails):
    """The worst case: all idle files are in the directory in which the journal comes and goes."""
    JOURNAL, DIRECTORY = "delete", "."


class Log:
    """A log of 80 MB with numbered lines."""

    def __init__(self, volume, scale):
        self.file, self.count = open(f"{volume}/app.log", "a"), 0
        self.commit(int(800_000 * scale))

    @staticmethod
    def line(number):
        return f"{number:09} {number * 2654435761:089x}\n"

    def commit(self, lines=1):
        self.file.writelines(map(self.line, range(self.count + 1, self.count + 1 + lines))), self.file.flush()
        self.count += lines
        return self.count

    def six_hours(self):
        self.commit(SIX_HOURS)

    @classmethod
    def newest_if_sound(cls, directory):
        with open(f"{directory}/app.log") as file:
            matches = [line == cls.line(number) for number, line in enumerate(file, 1)]
        return all(matches) and len(matches)


def embedded(engine):
    """Returns an app that runs a storage engine in a process of its own, which can be frozen."""

    class App(Server):
        newest_if_sound = staticmethod(engine.newest_if_sound)

        def __init__(self, place):
            super().__init__(place)
            self.client = self.session(*within(place.cgroup), sys.executable, os.path.abspath(__file__), engine.__name__, place.volume, str(place.scale))
            self.commit()

        def call(self, method):
            print(method, file=self.client.stdin)
            return json.loads(self.client.stdout.readline())

        def commit(self):
            return self.call("commit")

        def six_hours(self):
            self.call("six_hours")

    return App


APPS = {"mariadb": MariaDb, "postgres": Postgres, "sqlite": embedded(Sqlite), "sqlite-wal": embedded(SqliteWal),
        "sqlite-rollback": embedded(SqliteRollback), "prometheus": Prometheus, "etcd": Etcd, "log": embedded(Log),
        "thumbnails": embedded(Thumbnails), "thumbnails-flat": embedded(FlatThumbnails)}

if __name__ == "__main__":
    running = globals()[sys.argv[1]](sys.argv[2], float(sys.argv[3]))
    for request in sys.stdin:
        print(json.dumps(getattr(running, request.strip())()), flush=True)
