//! What keeps one server, or one of two, from starting, and commands from being answered.

use std::fs;
use std::net::TcpListener;

use super::cards::{run, serves, used};
use super::{Book, Case};
use crate::commands::bare;
use crate::support::machine::Machine;

pub const CASES: &[Case] = &[
    nothing_is_configured,
    flags_that_differ,
    variable_that_differs,
    flags_that_were_changed,
    another_token,
    token_of_another_cluster,
    command_line,
    reset_that_is_over,
    port_that_is_taken,
    address_that_is_not_here,
    token_in_a_file,
    first_start,
    no_place_for_backups,
    backup_that_is_not_there,
    name_that_is_not_found,
    nobody_who_answers,
    unknown_member,
    joining,
    leaving_for_another_cluster,
    names_of_files,
];

const TOKEN: &str = "token: a-long-random-text-1\n";

/// A first server with a known token, and a second server with this configuration.
fn two(config: impl FnOnce(&Machine) -> String) -> (Machine, Machine) {
    let founder = Machine::configured("pi-1", &format!("cluster-init: true\n{TOKEN}")).started();
    let config = config(&founder);
    let second = Machine::configured("pi-2", &config);
    (founder, second)
}

fn joining_lines(founder: &Machine) -> String {
    format!("server: {}\n{TOKEN}", founder.url())
}

fn first_start(book: &Book) {
    let mut server = Machine::configured("pi-1", "");
    let status = server.cli(&["status"]).out;
    assert!(status.contains("none: no server has made "), "{status}");
    book.follow(
        &server.cli(&["member", "list"]).said(),
        "start k3s-server, which makes its own",
        |_| {
            server.up();
            server.cli(&["member", "list"]).done();
        },
    );
}

fn no_place_for_backups(book: &Book) {
    let disk = tempfile::tempdir().unwrap();
    let dir = disk.path().join("backups");
    let lines = format!("etcd-snapshot-dir: {}\n", dir.display());
    let server = Machine::configured("pi-1", &lines).started();
    fs::write(&dir, "").unwrap();
    assert!(server.cli(&["check"]).done().contains("which is no directory"));
    fs::remove_file(&dir).unwrap();
    book.follow(&server.cli(&["check"]).done(), "make this directory", |_| {
        fs::create_dir(&dir).unwrap();
        let said = server.cli(&["check"]).done();
        assert!(!said.contains("warning"), "{said}");
        server.cli(&["etcd-snapshot", "save"]).done();
    });
}

fn token_in_a_file(book: &Book) {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("token");
    let lines = format!("cluster-init: true\ntoken-file: {}\n", file.display());
    let server = Machine::configured("pi-1", &lines);
    let said = server.cli(&["check"]).done();
    assert!(said.contains("which is not there"), "{said}");
    book.follow(&said, "write the token into it", |_| {
        fs::write(&file, "a-long-random-text-1\n").unwrap();
        let said = server.cli(&["check"]).done();
        assert!(!said.contains("warning"), "{said}");
    });
    server.set(TOKEN);
    let said = server.cli(&["check"]).done();
    assert!(said.contains("token-file wins over token"), "{said}");
    book.follow(&said, "remove `token`", |_| {
        server.unset("token");
        let said = server.cli(&["check"]).done();
        assert!(!said.contains("warning"), "{said}");
    });
}

/// `status` and `check` tell the first steps; what they say in backticks is written.
fn nothing_is_configured(book: &Book) {
    let nothing = |command: &str| {
        let dir = tempfile::tempdir().unwrap();
        let db_dir = dir.path().join("db").display().to_string();
        bare(&[command, "--config=", "--db-dir", &db_dir]).said()
    };
    for command in ["check", "status"] {
        let said = nothing(command).split_whitespace().collect::<Vec<_>>().join(" ");
        let (_, steps) = said.split_once("nothing is configured yet. ").expect(&said);
        let steps = format!("nothing is configured yet. {steps}");
        let steps = steps.split_inclusive("systemctl start k3s-server`").next().unwrap();
        book.follow(steps, "on the first server", |told| {
            let quoted: Vec<&str> = told.split('`').skip(1).step_by(2).collect();
            let [found, server, token, show, _start] = quoted[..] else { panic!("{told}") };
            let first = Machine::configured("pi-1", &format!("{found}\n")).started();
            let show: Vec<&str> = show.split(' ').skip(1).collect();
            let text = first.cli(&show).done();
            let server = server.replace("https://ADDRESS:6443", &first.url());
            let token = token.replace("TEXT", text.trim());
            let lines = format!("{server}\n{token}\n");
            let second = Machine::configured("pi-2", &lines).started();
            assert!(second.cli(&["member", "list"]).done().contains("2 voters"));
        });
    }
}

/// Writes what the table of differences says.
fn write_lines(server: &Machine, said: &str, after: &str) {
    let (_, rest) = said.split_once(after).unwrap_or_else(|| panic!("{said}"));
    for line in rest.lines().skip(1).take_while(|line| line.starts_with("         ")) {
        match line.trim().strip_prefix("# no `").and_then(|rest| rest.split_once("`: remove it")) {
            Some((key, _)) => server.unset(key),
            None => server.set(&format!("{}\n", line.trim())),
        }
    }
}

fn flags_that_differ(book: &Book) {
    const FILE: &str = "in the configuration file of this server write";
    let (_founder, mut second) = two(|founder| {
        format!("{}disable: traefik\nflannel-backend: host-gw\n", joining_lines(founder))
    });
    let said = second.try_start(&[]).said();
    book.follow(&said, FILE, |_| {
        write_lines(&second, &said, FILE);
        book.says_the_same(&said, "remove `disable`");
        book.follow(&said, "set the listed flags to the cluster's values", |_| {
            second.up();
        });
        second.stop();
    });
    let said = second.try_start(&["--disable=traefik", "--cluster-domain=k8s.local"]).said();
    book.follow(&said, "start with --cluster-domain=cluster.local", |told| {
        let (_, right) = told.split_once("start with ").unwrap();
        let ran = second.cli(&["check", "--disable=", right]);
        assert_eq!(ran.status, 0, "{ran:?}");
    });
    book.follow(&said, "leave --disable out", |_| drop(second.cli(&["check"]).done()));
}

fn variable_that_differs(book: &Book) {
    const NAME: &str = "K3S_SYSTEM_DEFAULT_REGISTRY";
    let lines = format!("cluster-init: true\n{TOKEN}system-default-registry: registry.lan\n");
    let founder = Machine::configured("pi-1", &lines).started();
    let mut second = Machine::configured("pi-2", &joining_lines(&founder));
    second.environment.push((NAME, "other.lan"));
    let said = second.try_start(&[]).said();
    book.follow(&said, &format!("set {NAME}=registry.lan"), |_| {
        second.environment = vec![(NAME, "registry.lan")];
        second.up();
    });
}

/// The journal of a server that runs, and of one that starts, has the line to write.
fn flags_that_were_changed(book: &Book) {
    let mut server = used("").started();
    let said = server.cli(&["flags", "set", "disable", "traefik"]).done();
    server.says("this server still runs with another value");
    let log = server.log();
    book.follow(&log, "write the new value into /etc/k3s/config.yaml on this node", |_| {
        server.set("disable: traefik\n");
        server.stop();
        serves(&mut server);
        assert_eq!(server.log().matches("still runs with another value").count(), 1);
    });
    book.follow(&said, "systemctl restart k3s-server, and wait until it is ready", |_| {
        serves(&mut server);
    });
}

fn another_token(book: &Book) {
    let mut server = used(TOKEN);
    for way in ["remove `token`", "or set it to what"] {
        let said = server.try_start(&[]).said();
        assert!(server.cli(&["check"]).said().contains("to go on with this server's cluster"));
        book.follow(&said, way, |told| {
            let file = told.split_whitespace().find(|word| word.ends_with("/token")).unwrap();
            let kept = fs::read_to_string(file).unwrap();
            let line = format!("token: \"{}\"\n", kept.trim());
            server.configure(if way.starts_with("remove") { "" } else { &line });
            server.cli(&["check"]).done();
            serves(&mut server);
        });
        server.configure(TOKEN);
    }
    // Too short for any use.
    let new = Machine::configured("pi-1", "cluster-init: true\ntoken: short\n");
    book.follow(&new.try_start(&[]).said(), "or choose one with `openssl rand -hex 32`", |told| {
        let (is_done, token) = run(told.split_once("or choose one with ").unwrap().1);
        assert!(is_done, "{token}");
        new.configure(&format!("cluster-init: true\ntoken: \"{}\"\n", token.trim()));
        new.started();
    });
}

fn token_of_another_cluster(book: &Book) {
    let (founder, mut second) = two(|founder| {
        let token = founder.cli(&["token", "--show"]).done();
        format!("cluster-init: true\ntoken: {token}")
    });
    let full = founder.cli(&["token", "--show"]).done();
    let said = second.try_start(&[]).said();
    book.follow(&said, "to join that cluster, set `server` and remove `cluster-init`", |_| {
        second.configure(&format!("server: {}\ntoken: {full}", founder.url()));
        second.cli(&["check"]).done();
    });
    book.follow(&said, "give only what follows `server:`", |_| {
        let (_, password) = full.split_once("server:").unwrap();
        second.configure(&format!("cluster-init: true\ntoken: {password}"));
        second.up();
        second.stop();
    });
    let (head, hash) = full.trim().split_at("K10".len());
    let other = if hash.starts_with('0') { '1' } else { '0' };
    for (wrong, fix) in [
        (format!("{}x", full.trim()), "copy the whole line from the file `token`"),
        (format!("{head}{other}{}", &hash[1..]), "compare the token with the file `token`"),
        (full.trim().replace("::server:", "::node:"), "use the server token: the line in"),
        (full.trim().replacen("K10", "K100", 1), "copy the whole line from the file `token`"),
    ] {
        let third = Machine::configured("pi-3", "");
        third.configure(&format!("server: {}\ntoken: \"{wrong}\"\n", founder.url()));
        book.follow(&third.try_start(&[]).said(), fix, |_| {
            let line = fs::read_to_string(founder.db_dir().join("token")).unwrap();
            third.configure(&format!("server: {}\ntoken: {line}", founder.url()));
            third.cli(&["check"]).done();
        });
    }
    book.says_the_same(&founder.log(), "give it the line from the file `token` of a member");
}

/// Told by the program's own variables and arguments.
fn command_line(book: &Book) {
    let server = Machine::configured("pi-1", "");
    let config = server.config().display().to_string();
    let check = |variables: &str, arguments: &str| {
        run(&format!("env {variables} k3s-server check --config {config} {arguments}"))
    };
    let after = |told: &str, words: &str| told.split_once(words).unwrap().1.to_owned();
    book.follow(&check("", "--flannel-backend=wireguard").1, "write --flannel", |told| {
        assert!(check("", &after(told, "write ")).0);
    });
    book.follow(&check("K3S_SELINUX=on", "").1, "write K3S_SELINUX=", |told| {
        assert!(check(&after(told, "write "), "").0);
    });
    book.follow(&check("K3S_CONFIG_FILE=/nowhere", "").1, "or leave --config out", |_| {
        let (is_right, said) = run(&format!("K3S_CONFIG_FILE={config} k3s-server check"));
        assert!(is_right, "{said}");
    });
    let quiet = |is_right: (bool, String)| assert!(!is_right.1.contains("(ps)"), "{}", is_right.1);
    book.follow(&check("", "--token=a-long-random-text-1").1, "and use --token-file", |_| {
        quiet(check("", "--token-file=/nowhere/token"));
    });
    let secret = "--etcd-s3-secret-key=abcdefgh";
    book.follow(&check("", secret).1, "use the configuration file or AWS_SECRET", |_| {
        quiet(check("AWS_SECRET_ACCESS_KEY=abcdefgh", ""));
    });
    book.follow(
        &check("", "--etcd-s3-proxy=http://abcdefgh").1,
        "use the configuration file",
        |_| {
            server.configure("etcd-s3-proxy: http://abcdefgh\n");
            quiet(check("", ""));
        },
    );
}

fn reset_that_is_over(book: &Book) {
    let mut server = used("cluster-reset: true\n");
    assert_eq!(server.try_start(&[]).status, 0, "the reset itself");
    let said = server.cli(&["check"]).said();
    book.follow(&said, "remove `cluster-reset`, then run `systemctl start", |_| {
        server.configure("");
        serves(&mut server);
    });
}

fn port_that_is_taken(book: &Book) {
    let mut server = used("");
    let holder = TcpListener::bind(server.at(2379)).unwrap();
    book.follow(&server.try_start(&[]).said(), "stop the process that holds the port", |_| {
        drop(holder);
        server.up();
        server.stop();
    });
}

fn address_that_is_not_here(book: &Book) {
    let mut server = used("");
    let right = fs::read_to_string(server.config()).unwrap();
    server.set("metrics-listen: 192.0.2.77:2381\n");
    let said = server.try_start(&[]).said();
    book.follow(&said, "`k3s-server check` repeats it without starting", |_| {
        assert!(server.cli(&["check"]).said().contains("no interface of this host has"));
    });
    book.follow(&said, "check `node-ip` and `ip address`", |_| {
        fs::write(server.config(), right).unwrap();
        serves(&mut server);
    });
}

fn backup_that_is_not_there(book: &Book) {
    let mut server = used("");
    let path = "--cluster-reset-restore-path";
    let said = server.try_start(&["--cluster-reset", path, "yesterday"]).said();
    book.follow(&said, "name a file, or a backup of `k3s-server etcd-snapshot ls`", |_| {
        server.up();
        let listed = server.cli(&["etcd-snapshot", "ls", "-o", "json"]).json();
        server.stop();
        let text = listed.to_string();
        let name = text.split('"').find(|word| word.starts_with("kept-")).expect(&text);
        let ran = server.try_start(&["--cluster-reset", path, name]);
        assert_eq!(ran.status, 0, "{ran:?}");
        serves(&mut server);
    });
}

fn name_that_is_not_found(book: &Book) {
    let unknown = |_: &Machine| format!("server: https://no-such-board.invalid:6443\n{TOKEN}");
    let (founder, mut second) = two(unknown);
    book.follow(&second.cli(&["check"]).said(), "write the address of that server", |_| {
        second.configure(&joining_lines(&founder));
        second.up();
    });
}

fn nobody_who_answers(book: &Book) {
    let mut server = used("");
    let url = server.client_url();
    let said = server.cli(&["member", "list"]).said();
    book.follow(&said, "look at `systemctl status k3s-server`, or name a server", |_| {
        server.up();
        server.cli(&["member", "list", "--endpoint", &url]).done();
    });
    let said = server.cli(&["member", "list", "--endpoint", "ftp://x"]).said();
    book.follow(&said, "correct --endpoint", |_| {
        server.cli(&["member", "list", "--endpoint", &url]).done();
    });
    let said = server.cli(&["member", "list", "--cert", "/nowhere/client.crt"]).said();
    book.follow(&said, "or correct --cacert, --cert and --key", |_| {
        server.cli(&["member", "list"]).done();
    });
    let config = server.config().display().to_string();
    let said = server.cli(&["member", "list", "--cert", &config]).said();
    book.follow(&said, "or name other files with --cacert, --cert and --key", |_| {
        let file = |name: &str| server.db_dir().join("tls").join(name).display().to_string();
        let (ca, certificate, key) = (file("ca.crt"), file("client.crt"), file("client.key"));
        let files = ["--cacert", &ca, "--cert", &certificate, "--key", &key];
        server.cli(&[&["member", "list"], &files[..]].concat()).done();
    });
    let new = Machine::configured("pi-1", "");
    book.follow(&new.cli(&["token", "--show"]).said(), "the first start makes it", |_| {
        let new = new.started();
        new.cli(&["token", "--show"]).done();
    });
}

fn unknown_member(book: &Book) {
    let server = used("").started();
    let said = server.cli(&["member", "promote", "pi-7"]).said();
    book.follow(&said, "`k3s-server member list` shows names and ids", |_| {
        let listed = server.cli(&["member", "list"]).done();
        assert!(listed.contains("pi-1"), "{listed}");
    });
    let said = server.cli(&["flags", "set", "no-such-flag", "x"]).said();
    book.follow(&said, "`k3s-server flags show` lists them", |_| {
        server.cli(&["flags", "show"]).done();
    });
}

fn joining(book: &Book) {
    let (founder, mut second) = two(|_| "server: https://127.0.0.4:1\n".to_owned() + TOKEN);
    let said = second.cli(&["check"]).said();
    book.follow(&said, "check that k3s-server runs there and that port 2380 is open", |_| {
        second.configure(&joining_lines(&founder));
        second.cli(&["check"]).done();
    });
    second.configure(&joining_lines(&founder));
    second.set("node-name: pi-1\n");
    book.follow(&second.try_start(&[]).said(), "set another `node-name`", |_| {
        second.set("node-name: pi-2\n");
        second.up();
    });
    let said = second.cli(&["member", "list"]).done();
    book.follow(&said, "add one, or remove one", |_| {
        let third = Machine::configured("pi-3", &joining_lines(&founder)).started();
        let said = third.cli(&["member", "list"]).done();
        assert!(said.contains("3 voters") && !said.contains("add one"), "{said}");
    });
}

/// A board that bootstrapped a cluster of its own by mistake.
fn leaving_for_another_cluster(book: &Book) {
    let (founder, _) = two(|_| String::new());
    let mut lone = Machine::configured("pi-2", "");
    lone.configure(&format!("{}cluster-init: true\n", joining_lines(&founder)));
    book.follow(&lone.cli(&["join"]).said(), "correct the listed lines", |_| lone.configure(""));
    book.follow(&lone.cli(&["join"]).said(), "write `server: https://<address of a", |_| {
        lone.configure(&joining_lines(&founder));
        let said = lone.cli(&["join"]).said();
        book.follow(&said, "start k3s-server: it joins the server that its file names", |_| {
            lone.up();
            assert!(lone.cli(&["member", "list"]).done().contains("2 voters"));
        });
    });
    let mut lone = Machine::configured("pi-3", "").started();
    lone.stop();
    lone.configure(&joining_lines(&founder));
    let said = lone.try_start(&[]).said();
    book.follow(&said, "write `server` with an address there, and run `k3s-server join`", |_| {
        let said = lone.cli(&["join"]).said();
        book.follow(&said, "answer with y, or add `--yes`", |_| {
            let said = lone.cli(&["join", "--yes"]).done();
            book.follow(&said, "the next start joins ", |_| {
                lone.up();
                assert!(lone.cli(&["member", "list"]).done().contains("3 voters"));
            });
        });
    });
    // With the token in a file, which only a first start reads, it starts.
    let mut lone = Machine::configured("pi-4", "").started();
    lone.stop();
    let token = founder.db_dir().join("token");
    lone.configure(&format!("server: {}\ntoken-file: {}\n", founder.url(), token.display()));
    let said = lone.cli(&["check"]).said();
    book.follow(&said, "run `k3s-server join`, which keeps the old data", |_| {
        lone.up();
        lone.says("run `k3s-server join`, which sets this data aside");
        let log = lone.log();
        book.says_the_same(&log, "to join ");
        let notice = lone.cli(&["status", "-o", "json"]).json()["server"]["notice"].to_string();
        book.says_the_same(notice.trim_matches('"'), "or remove `server`");
        book.follow(&log, "if it shall join the server that its file names", |_| {
            lone.cli(&["join", "--yes"]).done();
            lone.stop();
            lone.up();
            assert!(lone.cli(&["member", "list"]).done().contains("4 voters"));
        });
    });
    // It was told to leave, and then not where to.
    let mut lost = used(&joining_lines(&founder));
    lost.cli(&["join", "--yes"]).done();
    lost.configure("");
    book.follow(&lost.try_start(&[]).said(), "to go on with the old data, remove ", |told| {
        let (_, file) = told.split_once("data, remove ").unwrap();
        fs::remove_file(file).unwrap();
        serves(&mut lost);
    });
}

/// Files of the configuration that are not where or what they should be.
fn names_of_files(book: &Book) {
    let server = Machine::configured("pi-1", "");
    let config = server.config().display().to_string();
    let db_dir = server.db_dir().display().to_string();
    let check = |config: &str| bare(&["check", "--db-dir", &db_dir, "--config", config]);
    let right = || drop(check(&config).done());
    book.follow(&check("https://127.0.0.9/x").said(), "copy the file to this server", |_| right());
    book.follow(&check("/nowhere/x").said(), "create the file or correct its name", |_| right());
    let large = format!("{config}.large");
    fs::write(&large, "#".repeat(8 << 20)).unwrap();
    book.follow(&check(&large).said(), "name a configuration file; keep other", |_| right());
    let names: Vec<String> = (0..70).map(|number| format!("n{number}.example.net")).collect();
    server.configure(&format!("tls-san: [{}]\n", names.join(", ")));
    book.follow(&check(&config).said(), "use a wildcard such as `*.example.net`", |_| {
        server.configure("tls-san: \"*.example.net\"\n");
        right();
    });
    let directory = server.config().parent().unwrap().display().to_string();
    book.follow(&check(&directory).said(), "make it a readable regular file", |_| right());
    let dropins = format!("{config}.d");
    fs::write(&dropins, "").unwrap();
    book.follow(&check(&config).said(), "make it a directory, or remove it", |_| {
        fs::remove_file(&dropins).unwrap();
        right();
    });
}
