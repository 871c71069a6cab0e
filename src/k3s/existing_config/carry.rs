//! Carries the settings of an existing K3s over into this program's configuration, before the first
//! start: those of the whole cluster, the data directory, the node's name and address, and backups.
//!
//! All others stay where they are, because K3s goes on reading them there.
//!
//! # Invariants
//!
//! - What the owner has set here wins. A contradiction that matters refuses the import
//!   ([`super::differences::objection`]).
//! - The result is a valid configuration: what would not be is left out, and named.
//! - Until there is a node the file is made again by every attempt. Then it is the owner's.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;

use super::differences::{is_datastores, same};
use super::effective::Effective;
use crate::handover::settings::{self, K3sSetting};
use crate::{K3sPaths, grant, server_file};
use k3s_server_cluster::identity;
use k3s_server_settings::config::{
    self, Config, ConfigKey, ConfigSources, Loaded, ProblemSeverity, REDACTED, StartMode, keys,
};

/// Keys of one node that this program acts on, too.
const OF_THE_NODE: [&str; 9] = [
    "data-dir",
    "node-name",
    "with-node-id",
    "node-ip",
    "node-external-ip",
    "flannel-iface",
    "https-listen-port",
    "write-kubeconfig",
    "disable-agent",
];

const BACKUP_DIR: &str = "etcd-snapshot-dir";

const HEAD: [&str; 2] = [
    "What K3s ran with before k3s-server first started on this board. Yours to edit from then on.",
    "Read before the main file, so every line there wins.",
];

/// What is carried over. Nothing is written before [`Self::keep`].
#[derive(Debug)]
pub struct Carried {
    /// The configuration with it.
    pub loaded: Loaded,
    path: PathBuf,
    taken: Vec<K3sSetting>,
    /// What its owner should know.
    odd: Vec<String>,
    effective: Effective,
}

/// `None`: this is no first start of a server, or K3s' settings are none of its business.
pub fn plan(loaded: &Loaded, places: &K3sPaths) -> Option<Carried> {
    let (config, request) = (&loaded.config, &loaded.request);
    let path = config::carried_file(request)?;
    let is_node = config.db_dir.join(identity::FILE).exists();
    if is_node || config.boolean("agent") || (places.is_handed_over() && path.exists()) {
        return None;
    }
    let effective = Effective::read(places);
    if effective.names_datastore().is_some() {
        return None;
    }
    let loaded = config::load_carrying(request, "").ok()?;
    let mut odd = Vec::new();
    if effective.is_wrapped {
        let unit = effective.unit.display();
        odd.push(format!("{unit} does not run `k3s server` itself, so flags of K3s are not known"));
    }
    let wanted = wanted(&loaded.config, &effective, &mut odd);
    let mut carried = Carried { loaded, path, taken: Vec::new(), odd, effective };
    // Networks are valid only together.
    if carried.add(request, &wanted).is_err() {
        let (critical, others): (Vec<_>, Vec<_>) = wanted
            .into_iter()
            .partition(|one| keys::find(&one.key).is_some_and(|key| key.critical));
        for part in [&critical[..]].into_iter().chain(others.chunks(1)) {
            if let Err(why) = carried.add(request, part) {
                let names: Vec<_> = part.iter().map(|one| one.key.as_str()).collect();
                carried.odd.push(format!("not carried over: {}, because {why}", names.join(", ")));
            }
        }
    }
    Some(carried)
}

/// What K3s has and the owner's configuration lacks.
fn wanted(own: &Config, effective: &Effective, odd: &mut Vec<String>) -> Vec<K3sSetting> {
    let ours = |key: &ConfigKey| super::effective::texts(own.settings().items(key.name));
    let is_s3 = |key: &ConfigKey| key.name.starts_with("etcd-s3");
    // Halves of two places in S3 make none.
    let has_other_s3 = effective.all.set().any(|(key, _)| {
        let names_place = ["etcd-s3-endpoint", "etcd-s3-bucket"].contains(&key.name);
        names_place && !ours(key).is_empty() && !same(key, &ours(key), &effective.values(key.name))
    });
    // The files of a K3s that joins speak of the same cluster only if it was one of its servers.
    let data_dir = effective.with_data_dir(own).data_dir.clone();
    let was_member = || {
        let entries = fs::read_dir(server_file(&data_dir, "db")).into_iter().flatten().flatten();
        entries.into_iter().any(|entry| entry.file_name().to_string_lossy().starts_with("etcd"))
    };
    let is_same_cluster = !matches!(own.start, StartMode::Join(_)) || was_member();
    let is_wanted = |key: &ConfigKey| {
        if key.critical {
            return is_same_cluster || effective.is_argument(key.name);
        }
        OF_THE_NODE.contains(&key.name) || (is_datastores(key) && !(is_s3(key) && has_other_s3))
    };
    let mut wanted = Vec::new();
    for (key, _) in effective.all.set().filter(|(key, _)| is_wanted(key) && ours(key).is_empty()) {
        let mut values = effective.values(key.name);
        let Some(first) = values.first().map(PathBuf::from) else { continue };
        if key.name == BACKUP_DIR
            && (first.starts_with(data_dir.join("server")) || grant::is_hidden(own, &first))
        {
            let dir = first.display();
            odd.push(format!(
                "not carried over: {BACKUP_DIR}, because only root can reach {dir}; backups go to `db-dir`"
            ));
            continue;
        }
        // K3s has read it as root. The key takes the certificate itself, too.
        if key.name == "etcd-s3-endpoint-ca"
            && !grant::is_readable(own, &first)
            && let Ok(certificate) = fs::read(&first)
        {
            values = vec![BASE64.encode(certificate)];
        }
        wanted.push(K3sSetting::new(key.name, values));
    }
    wanted
}

fn text(settings: &[K3sSetting]) -> String {
    if settings.is_empty() {
        return String::new();
    }
    settings::file(&HEAD.map(str::to_owned), settings)
}

impl Carried {
    /// Takes more settings, if the configuration stays valid with them.
    fn add(&mut self, request: &ConfigSources, more: &[K3sSetting]) -> Result<(), String> {
        let all = [&self.taken[..], more].concat();
        self.loaded = config::load_carrying(request, &text(&all)).map_err(|problems| {
            let error = problems.iter().find(|problem| problem.severity == ProblemSeverity::Error);
            error.map(|problem| problem.what.clone()).unwrap_or_default()
        })?;
        self.taken = all;
        Ok(())
    }

    /// Lists the settings with the files that they come from. Secrets are not shown.
    pub fn show(&self, out: &mut dyn Write) -> io::Result<()> {
        if !self.taken.is_empty() {
            writeln!(out, "settings of K3s for {}", self.path.display())?;
        }
        for K3sSetting { key, values, .. } in &self.taken {
            let is_secret = keys::find(key).is_some_and(ConfigKey::is_secret);
            let value = if is_secret { REDACTED.to_owned() } else { values.join(",") };
            let source = self.effective.source(key);
            writeln!(out, "  {key}: {}  ({})", value.escape_debug(), source.display())?;
        }
        self.odd.iter().try_for_each(|odd| writeln!(out, "  odd: {odd}"))
    }

    /// Writes the file, and lets the server into the directory of the backups. A start that is
    /// tried every few seconds writes and says this once.
    pub fn keep(&self, places: &K3sPaths, out: &mut dyn Write) -> io::Result<()> {
        let (config, text) = (&self.loaded.config, text(&self.taken));
        if let Some(dir) = self.taken.iter().find(|one| one.key == BACKUP_DIR) {
            let dir = Path::new(&dir.values[0]);
            if let Err(error) = grant::directory(config, places, dir, out) {
                writeln!(
                    out,
                    "  odd: no backup can be made in {BACKUP_DIR} {}: {error}",
                    dir.display()
                )?;
            }
        }
        let before = fs::read_to_string(&self.path).unwrap_or_default();
        if before == text && !text.is_empty() {
            return Ok(());
        }
        if !text.is_empty() {
            grant::file(config, &self.path, &text)?;
        } else if before.contains(HEAD[0]) {
            fs::remove_file(&self.path)?;
            writeln!(out, "removed {}: K3s no longer has these settings", self.path.display())?;
        }
        self.show(out)
    }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::super::differences::objection;
    use super::super::effective::tests::{Board, unit};
    use super::*;
    use k3s_server_settings::config::{ConfigPaths, Host};

    fn load(board: &Board) -> Loaded {
        let paths =
            ConfigPaths { default_file: board.path("own/config.yaml"), ..ConfigPaths::default() };
        let environment =
            [("K3S_DB_DIR".to_owned(), board.path("db").display().to_string())].into();
        let request =
            ConfigSources { command_line: Vec::new(), environment, host: Host::default(), paths };
        config::load(&request).unwrap()
    }

    /// What a first start says, and the configuration that the server then reads.
    fn carry(board: &Board) -> (String, Config) {
        let mut said = Vec::new();
        if let Some(carried) = plan(&load(board), &board.places()) {
            carried.keep(&board.places(), &mut said).unwrap();
        }
        (board.shown(&String::from_utf8(said).unwrap()), load(board).config)
    }

    #[test]
    fn what_this_program_acts_on_comes_over_from_every_source() {
        let flags = "--service-cidr 10.53.0.0/16 --cluster-dns 10.53.0.9 --disable traefik \
                     -d $D/ssd --cluster-init --token not-this --kubelet-arg v=2";
        let board = Board::new(&[
            ("own/config.yaml", "cluster-init: true\netcd-snapshot-retention: 3\n"),
            ("units/k3s.service", &(unit(flags) + "EnvironmentFile=$D/env\n")),
            ("env", "AWS_SECRET_ACCESS_KEY='a \"secret\"'\n"),
            (
                "k3s/config.yaml",
                "disable: servicelb\netcd-s3-bucket: b\netcd-snapshot-retention: 28\n",
            ),
        ]);

        let (said, config) = carry(&board);

        expect![[r#"
            settings of K3s for $D/own/config.yaml.d/00-from-k3s.yaml
              service-cidr: 10.53.0.0/16  ($D/units/k3s.service)
              cluster-dns: 10.53.0.9  ($D/units/k3s.service)
              disable: servicelb,traefik  ($D/units/k3s.service)
              etcd-s3-secret-key: ********  ($D/env)
              etcd-s3-bucket: b  ($D/k3s/config.yaml)
              data-dir: $D/ssd  ($D/units/k3s.service)
        "#]]
        .assert_eq(&said);
        assert_eq!(config.text("etcd-s3-secret-key"), "a \"secret\"");
        assert_eq!(
            (config.text("etcd-snapshot-retention"), &config.data_dir),
            ("3", &board.path("ssd"))
        );
        assert_eq!(objection(&config, &board.read()), None);
        assert_eq!(carry(&board).0, "", "said and written once");
    }

    #[test]
    fn the_file_follows_k3s_until_there_is_a_node_and_the_owners_lines_win() {
        let board =
            Board::new(&[("own/config.yaml", ""), ("k3s/config.yaml", "disable: traefik\n")]);
        carry(&board);
        board.put("k3s/config.yaml", "");
        assert!(carry(&board).1.texts("disable").is_empty());
        board.put("k3s/config.yaml", "etcd-snapshot-retention: 7\ndisable: coredns\n");
        carry(&board);

        board.put("db/node.json", "");
        board.put("k3s/config.yaml", "");
        board.put("own/config.yaml", "etcd-snapshot-retention: 9\n");

        let (_, config) = carry(&board);
        assert_eq!(
            (config.text("disable"), config.text("etcd-snapshot-retention")),
            ("coredns", "9")
        );
    }

    #[test]
    fn what_cannot_work_here_is_named_and_the_rest_comes_over() {
        let theirs = "etcd-arg: quota-backend-bytes=lots\ncluster-cidr: 10.50.0.0/16\n\
                      etcd-snapshot-dir: /var/lib/rancher/k3s/server/db/snapshots\n";
        let board = Board::new(&[("own/config.yaml", ""), ("k3s/config.yaml", theirs)]);

        let (said, config) = carry(&board);

        assert!(said.contains("not carried over: etcd-arg, because"), "{said}");
        assert!(said.contains("not carried over: etcd-snapshot-dir, because only root"), "{said}");
        assert_eq!(config.text("cluster-cidr"), "10.50.0.0/16");
    }

    #[test]
    fn a_server_that_joins_brings_the_flags_of_the_cluster_that_it_was_in() {
        let own = "server: https://pi-1:6443\ntoken: a-long-random-text\ndata-dir: $D/data\n";
        for (datastore, disable) in [("etcd/member/wal/0.wal", "traefik"), ("state.db", "")] {
            let board = Board::new(&[
                ("own/config.yaml", own),
                ("k3s/config.yaml", "disable: traefik\nnode-name: kitchen\n"),
                (&format!("data/server/db/{datastore}"), ""),
            ]);
            let (_, config) = carry(&board);
            assert_eq!((config.text("disable"), &*config.node_name), (disable, "kitchen"));
        }
    }

    #[test]
    fn two_places_in_s3_are_not_mixed_and_an_owners_datastore_is_left_alone() {
        let theirs = "etcd-s3-bucket: old\netcd-s3-folder: old\n";
        let board = Board::new(&[
            ("own/config.yaml", "etcd-s3-bucket: new\n"),
            ("k3s/config.yaml", theirs),
        ]);
        assert_eq!(carry(&board).1.text("etcd-s3-folder"), "");
        board.put(
            "k3s/config.yaml",
            "datastore-endpoint: https://127.0.0.1:2379\ndisable: traefik\n",
        );
        assert_eq!(carry(&board).1.text("disable"), "");
    }
}
