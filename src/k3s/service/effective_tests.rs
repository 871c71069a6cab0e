//! Tests the configurations that K3s' installer, k3sup and playbooks create.

use std::collections::BTreeMap;

use super::*;

/// The files of a board in a temporary directory. `$D` in a text stands for that directory.
pub(crate) struct Board(tempfile::TempDir);

impl Board {
    pub(crate) fn new(files: &[(&str, &str)]) -> Self {
        let board = Self(tempfile::tempdir().unwrap());
        files.iter().for_each(|(name, text)| board.put(name, text));
        board
    }

    pub(crate) fn put(&self, name: &str, text: &str) {
        let path = self.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text.replace("$D", &self.0.path().display().to_string())).unwrap();
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Replaces the temporary directory in a text with `$D`.
    pub(crate) fn shown(&self, text: &str) -> String {
        text.replace(&self.0.path().display().to_string(), "$D")
    }

    pub(crate) fn paths(&self) -> K3sPaths {
        K3sPaths {
            k3s_file: self.path("k3s/config.yaml"),
            units: vec![self.path("units"), self.path("vendor")],
            variables: self.path("variables"),
        }
    }

    pub(crate) fn read(&self) -> EffectiveConfig {
        EffectiveConfig::read(&self.paths())
    }

    /// Returns all files with their contents.
    pub(crate) fn files(&self) -> BTreeMap<PathBuf, String> {
        let mut found = BTreeMap::new();
        let mut dirs = vec![self.0.path().to_owned()];
        while let Some(dir) = dirs.pop() {
            for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
                if path.is_dir() {
                    dirs.push(path);
                } else {
                    found.insert(path.clone(), fs::read_to_string(path).unwrap());
                }
            }
        }
        found
    }
}

/// Returns a unit that starts K3s with these flags.
pub(crate) fn unit(flags: &str) -> String {
    format!("[Service]\nExecStart=/usr/local/bin/k3s server {flags}\n")
}

fn settings(files: &[(&str, &str)]) -> String {
    let effective = Board::new(files).read();
    assert_eq!(effective.unread, []);
    let line = |(key, _): (&config::ConfigKey, _)| {
        format!("{}={}", key.name, effective.values(key.name).join("|"))
    };
    effective.all.set().map(line).collect::<Vec<_>>().join(" ")
}

#[test]
fn every_usual_way_to_write_the_command_line_gives_the_same_settings() {
    let variables = ("k3s.env", "ARGS=\"--disable traefik --secrets-encryption\"\nDIR=/mnt/a b\n");
    for start in [
        "/usr/local/bin/k3s \\\n    server \\\n\t'--data-dir' \\\n\t'/mnt/a b' \\\n\t\
         '--disable=traefik' \\\n\t'--secrets-encryption' \\\n",
        "/opt/bin/k3s server -d \"/mnt/a b\" -disable traefik --secrets-encryption=true",
        "-k3s --debug server --new-flag x --no-deploy traefik --secrets-encryption -d=/mnt/a\\sb",
        "/usr/bin/env A=k3s /usr/local/bin/k3s-arm64 server $ARGS --data-dir ${DIR} $UNSET",
        "/bin/sh -c 'exec /usr/local/bin/k3s server $ARGS --data-dir \"mnt/a b\"'",
    ] {
        let unit = format!("[Service]\nEnvironmentFile=-$D/%N.env\nExecStart={start}\nUser=root\n");
        let found = settings(&[("units/k3s.service", &unit), variables]);
        assert_eq!(found, "secrets-encryption=true disable=traefik data-dir=/mnt/a b", "{start}");
    }
}

#[test]
fn command_line_adds_to_the_lists_of_files_and_wins_otherwise() {
    let unit = unit("--disable c --node-name line") + "Environment=K3S_DATA_DIR=/env K3S_DEBUG=1\n";
    let found = settings(&[
        ("units/k3s.service", &unit),
        ("k3s/config.yaml", "disable: x\nnode-name: file\ndata-dir: /file\n"),
        ("k3s/config.yaml.d/Z.YML", "disable: a\n"),
        ("k3s/config.yaml.d/a.yaml", "disable+: [b]\n"),
        ("k3s/config.yaml.d/b.yaml.old", "disable: no\n"),
        ("k3s/config.yaml.d/99-k3s-server.yaml", "tls-san: ours\n"),
        ("k3s/config.yaml.d/a.yaml.k3s-server.yaml", "disable: ours\n"),
    ]);
    assert_eq!(found, "disable=a|b|c data-dir=/file node-name=line debug=1");
}

#[test]
fn drop_ins_of_the_unit_count_by_name_and_the_administrators_win() {
    let replace = |flags| format!("[Service]\nExecStart=\n{}", unit(flags));
    let board = Board::new(&[
        ("vendor/k3s.service", &unit("--disable vendor")),
        ("units/k3s.service", &(unit("--disable unit") + "EnvironmentFile=$D/env/*.env\n")),
        ("vendor/k3s.service.d/10.conf", &replace("--disable early")),
        ("units/k3s.service.d/20.conf", &replace("--disable late")),
        ("vendor/k3s.service.d/20.conf", &replace("--disable hidden")),
        ("units/k3s.service.d/30.conf.bak", &replace("--disable old")),
        ("units/k3s.service.d/40.conf", "[Service]\nEnvironment=\"K3S_NODE_NAME=weak\"\n"),
        ("env/1.env", "K3S_NODE_NAME=first\n"),
        ("env/2.env", "K3S_NODE_NAME='last'\n"),
    ]);
    let effective = board.read();
    assert_eq!([effective.values("disable"), effective.values("node-name")], [["late"], ["last"]]);
    assert_eq!(effective.source("disable"), board.path("units/k3s.service.d/20.conf"));
    assert_eq!(effective.source("node-name"), board.path("env/2.env"));
}

#[test]
fn unit_and_file_are_found_under_other_names() {
    let board = Board::new(&[
        ("vendor/k3s.service", include_str!("../../../systemd/k3s.service")),
        ("units/k3s-agent.service", "[Service]\nExecStart=/usr/local/bin/k3s agent -d /worker\n"),
        ("units/k3s-home.service", &unit("-c $D/home.yaml")),
        ("home.yaml.d/1.yaml", "data-dir: ~/k3s\ntoken: 0123\n"),
        ("k3s/config.yaml", "data-dir: /unused\n"),
    ]);
    let effective = board.read();
    assert_eq!(effective.data_dir(), Some("/root/k3s".into()));
    assert_eq!((effective.other_file, effective.unread), (Some(board.path("home.yaml")), vec![]));
}

#[test]
fn unreadable_configuration_is_reported_and_not_guessed() {
    let computed = "[Service]\nExecStart=/bin/sh -c 'k3s server $(cat /etc/flags)'\n";
    for (name, text, why) in [
        ("units/k3s.service", &*unit("--disable 'traefik"), "is not closed"),
        (
            "units/k3s.service",
            &unit("--secrets-encryption true --disable a"),
            "`true` after --secrets-encryption",
        ),
        ("units/k3s.service", computed, "a shell computes"),
        ("k3s/config.yaml", "node-name: a\ncluster-cidr: {a: b}\n", "line 2: cluster-cidr"),
    ] {
        let board = Board::new(&[(name, text)]);
        let unread = board.read().unread;
        assert!(unread[0].path == board.path(name) && unread[0].why.contains(why), "{unread:?}");
    }
    let wrapped = [("units/k3s.service", "[Service]\nExecStart=/opt/k3s-start.sh\n")];
    assert!(Board::new(&wrapped).read().is_wrapped && !Board::new(&[]).read().is_wrapped);
}

#[test]
fn stray_word_is_accepted_if_only_k3s_acts_on_the_later_flags() {
    let flags = "--disable servicelb --etcd-expose-metrics true --kubelet-arg max-pods=60";
    assert_eq!(Board::new(&[("units/k3s.service", &unit(flags))]).read().unread, []);
    let secret = Board::new(&[("units/k3s.service", &unit("--token= canary --data-dir /ssd"))]);
    assert!(secret.read().unread[0].why.starts_with("a word after --token in"));
}
