//! Datastores of real K3s releases are imported, exported to a real etcd, and imported again.
//!
//! The samples of K3s are not part of the project: `$K3S_SAMPLES` names their directory. Each has a
//! listing that was read from the running datastore, with one line about the datastore and then one
//! line per key. In the listings of SQLite datastores, a lease is its length in seconds and there
//! are no versions.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use etcd_client::{Client, GetOptions};
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::support::etcd::{Etcd, Release};
use crate::support::events::assert_mentions;
use crate::support::machine::{Machine, program};
use crate::support::process::CommandResult;
use crate::support::require;
use crate::support::{Endpoint, Options};

const SAMPLES: &str = "K3S_SAMPLES";

/// A sample and a key prefix that K3s wrote again after the listing was made.
const WRITTEN_LATER: (&str, &str) = ("2-sqlite-killed", "/registry/masterleases/");

/// A packed datastore and its listing.
#[derive(Debug)]
struct Sample {
    name: String,
    packed: PathBuf,
    listing: PathBuf,
}

fn samples_in(directory: &Path) -> Vec<Sample> {
    let mut found = Vec::new();
    for dir in [directory.to_owned(), directory.join("k3s-1.36"), directory.join("etcd-3.7")] {
        for entry in fs::read_dir(dir).into_iter().flatten() {
            let packed = entry.unwrap().path();
            let file = packed.file_name().unwrap().to_str().unwrap().to_owned();
            let endings = [".tar.xz", ".db.xz", ".zip"];
            let Some(name) = endings.iter().find_map(|end| file.strip_suffix(end)) else {
                continue;
            };
            let listing = packed.with_file_name(format!("{name}.jsonl"));
            found.push(Sample { name: name.to_owned(), packed, listing });
        }
    }
    found.sort_by(|a, b| a.packed.cmp(&b.packed));
    found
}

fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    let error_output = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {}\n{printed}{error_output}", output.status);
    printed
}

impl Sample {
    /// Unpacks the datastore into the K3s data directory `k3s`. Returns the file's path if the
    /// sample is a snapshot.
    fn unpack(&self, k3s: &Path) -> Option<PathBuf> {
        let db = k3s.join("server/db");
        fs::create_dir_all(&db).unwrap();
        let file = self.packed.to_str().unwrap();
        if file.ends_with(".zip") {
            return Some(self.packed.clone());
        }
        if file.ends_with(".db.xz") {
            let to = k3s.join("snapshot.db");
            let output = Command::new("xz").args(["-dc", file]).output().unwrap();
            assert!(output.status.success(), "{file}");
            fs::write(&to, output.stdout).unwrap();
            return Some(to);
        }
        let status =
            Command::new("tar").args(["-xJSf", file, "-C"]).arg(k3s).status().expect("tar and xz");
        assert!(status.success(), "{file}");
        let sqlite = k3s.join(&self.name);
        for end in ["", "-wal"] {
            let from = sqlite.join(format!("state.db{end}"));
            if from.exists() {
                fs::rename(from, db.join(format!("state.db{end}"))).unwrap();
            }
        }
        None
    }

    fn listing(&self) -> Listing {
        let text = fs::read_to_string(&self.listing).unwrap();
        let mut lines = text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        let head = lines.next().unwrap();
        let compacted = head.get("compacted").or(head.get("first_readable_revision")).unwrap();
        let is_sqlite = head.get("last_id").is_some();
        let keys = lines.map(|line| {
            let number = |name: &str| line.get(name).and_then(Value::as_i64).unwrap_or_default();
            let lease = number("lease");
            let seen = Seen {
                create: number("create_revision"),
                modified: number("mod_revision"),
                version: number("version").max(1),
                length: number("value_bytes"),
                sum: line["value_sha256"].as_str().unwrap().to_owned(),
                lease,
            };
            let ttl = if is_sqlite { lease } else { number("ttl_granted") };
            (line["key"].as_str().unwrap().to_owned(), (seen, ttl))
        });
        Listing {
            revision: head["revision"].as_i64().unwrap(),
            compacted: compacted.as_i64().unwrap(),
            keys: keys.filter(|(key, _)| !self.is_written_later(key)).collect(),
        }
    }

    fn is_written_later(&self, key: &str) -> bool {
        self.name == WRITTEN_LATER.0 && key.starts_with(WRITTEN_LATER.1)
    }
}

/// The attributes of a key that a client can see.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Seen {
    create: i64,
    modified: i64,
    version: i64,
    length: i64,
    sum: String,
    lease: i64,
}

struct Listing {
    revision: i64,
    compacted: i64,
    /// Each key with its attributes and the TTL with which its lease was granted.
    keys: BTreeMap<String, (Seen, i64)>,
}

/// Compares a server with a listing, at the listing's revision because leases expire meanwhile.
async fn compare(sample: &Sample, endpoint: &Endpoint, who: &str) {
    let who = format!("{} in {who}", sample.name);
    let listing = sample.listing();
    let mut client = Client::connect([endpoint.url()], None).await.unwrap();
    let at = |revision| GetOptions::new().with_from_key().with_revision(revision);
    let reply = client.get("\0", Some(at(listing.revision))).await.unwrap();
    assert!(listing.revision <= reply.header().unwrap().revision(), "{who}");
    let mut found = BTreeMap::new();
    for kv in reply.kvs() {
        let seen = Seen {
            create: kv.create_revision(),
            modified: kv.mod_revision(),
            version: kv.version(),
            length: i64::try_from(kv.value().len()).unwrap(),
            sum: Sha256::digest(kv.value()).iter().map(|byte| format!("{byte:02x}")).collect(),
            lease: kv.lease(),
        };
        found.insert(kv.key_str().unwrap().to_owned(), seen);
    }
    found.retain(|key, _| !sample.is_written_later(key));
    for (key, (expected, _)) in &listing.keys {
        assert_eq!(found.get(key), Some(expected), "{who}: {key}");
    }
    let more: Vec<_> = found.keys().filter(|key| !listing.keys.contains_key(*key)).collect();
    assert!(more.is_empty(), "{who} has more: {more:?}");
    for (seen, ttl) in listing.keys.values().filter(|(seen, _)| seen.lease != 0) {
        let lease = client.lease_time_to_live(seen.lease, None).await.unwrap();
        // An expired lease has a TTL of 0.
        assert!([*ttl, 0].contains(&lease.granted_ttl()), "{who}: {} s", lease.granted_ttl());
    }
    if 1 < listing.compacted {
        client.get("a", Some(GetOptions::new().with_revision(listing.compacted))).await.unwrap();
        let before = GetOptions::new().with_revision(listing.compacted - 1);
        let refused = client.get("a", Some(before)).await.unwrap_err().to_string();
        assert!(refused.contains("has been compacted"), "{who}: {refused}");
    }
}

/// Imports a datastore and starts our server on it.
fn imported(k3s: &Path, source: Option<&Path>) -> Machine {
    let machine = Machine::like_etcd(&Options::default());
    let mut command = program();
    command
        .args(["import", "--config=", "--data-dir"])
        .arg(k3s)
        .arg("--db-dir")
        .arg(machine.db_dir());
    run(command.args(source));
    machine.started()
}

fn save(endpoint: &Endpoint, release: &Release, to: &Path) {
    run(release.etcdctl(endpoint).args(["snapshot", "save"]).arg(to));
}

fn restored(release: &Release, backup: &Path) -> Etcd {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("restored");
    run(release
        .etcdutl()
        .args(["snapshot", "restore", "--name=default"])
        .args(["--initial-cluster=default=http://127.0.0.1:1"])
        .args(["--initial-advertise-peer-urls=http://127.0.0.1:1", "--data-dir"])
        .arg(&data)
        .arg(backup));
    Etcd::start_in(release, &Options::default(), dir, &data, "default")
}

#[test]
#[ignore = "needs datastores of K3s: K3S_SAMPLES=/path/to/directory"]
fn k3s_datastores_survive_a_round_trip_through_etcd() {
    let samples = samples_in(&require::input(SAMPLES));
    assert!(!samples.is_empty(), "{SAMPLES} names a directory without datastores of K3s");
    round_trip(samples);
}

/// etcd 3.7.1 has written this data directory and this snapshot, with updated and deleted keys, a
/// lease and a compaction. K3s 1.37 embeds that minor version.
#[test]
fn data_of_etcd_3_7_survives_a_round_trip() {
    let samples =
        samples_in(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/servers/etcd/samples"));
    assert_eq!(samples.len(), 2);
    round_trip(samples);
}

/// Standard error is a pipe here, as it is through ssh without a terminal.
#[test]
fn import_reports_its_stages_without_a_terminal() {
    let samples =
        samples_in(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/servers/etcd/samples"));
    let dir = tempfile::tempdir().unwrap();
    let k3s = dir.path().join("k3s");
    let source = samples[0].unpack(&k3s);
    let mut command = program();
    command.args(["import", "--config=", "--data-dir"]).arg(&k3s);
    command.arg("--db-dir").arg(dir.path().join("db")).args(source);

    let ran = CommandResult::of(&mut command);

    assert_eq!(ran.status, 0, "{}", ran.output());
    assert_mentions(&ran.err, &["copying", "converting", "reading"]);
}

fn round_trip(samples: Vec<Sample>) {
    let release = Release::newest();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    for sample in samples {
        let dir = tempfile::tempdir().unwrap();
        let (k3s, none) = (dir.path().join("k3s"), dir.path().join("none"));
        let source = sample.unpack(&k3s);
        let ours = imported(&k3s, source.as_deref());
        runtime.block_on(compare(&sample, &ours.endpoint(), "our server"));
        let (out, back) = (dir.path().join("out.db"), dir.path().join("back.db"));
        save(&ours.endpoint(), &release, &out);
        let etcd = restored(&release, &out);
        runtime.block_on(compare(&sample, etcd.endpoint(), "a real etcd"));
        save(etcd.endpoint(), &release, &back);
        let ours = imported(&none, Some(&back));
        runtime.block_on(compare(&sample, &ours.endpoint(), "our server again"));
    }
}
