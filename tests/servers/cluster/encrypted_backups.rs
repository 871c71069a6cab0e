//! A backup shows nothing without the token, and the token alone opens it.

use std::fs;
use std::path::{Path, PathBuf};

use k3s_server::client::block_on;
use k3s_server::config::{self, CommandLineArgument, ConfigPaths, ConfigSources, HostFacts};
use k3s_server::env::host;
use k3s_server::restore::OpenBackup;

use crate::cluster::backups::{ONCE, check_often, names, save};
use crate::cluster::storage::Storage;
use crate::support::cluster::Cluster;
use crate::support::decrypt::decrypt_as_in_the_manual;
use crate::support::etcd::Release;
use crate::support::events::{Code, assert_mentions};
use crate::support::fixes::expect_fix;
use crate::support::machine::{CONFIGURATION, Machine, until};

const TOKEN: &str = "the-token-of-then";

const SECRET: &str = "/registry/secrets/shop/db";
const PLANTED: [(&str, &str); 3] = [
    (SECRET, "planted-in-a-secret"),
    ("/registry/configmaps/shop/settings", "planted-in-a-config-map"),
    ("/registry/helm.cattle.io/helmcharts/kube-system/shop", "planted-in-a-chart"),
];

fn plant(machine: &Machine) {
    PLANTED.iter().for_each(|(key, value)| machine.put(key, value));
}

fn planted_in(path: &Path) -> usize {
    let text = String::from_utf8_lossy(&fs::read(path).unwrap()).into_owned();
    PLANTED.iter().filter(|(_, value)| text.contains(value)).count()
}

fn saved_file(machine: &Machine, flags: &[&str]) -> PathBuf {
    machine.db_dir().join("backups").join(save(machine, flags))
}

fn new_board(token: &str) -> Machine {
    let machine = Machine::configured("pi-1", &format!("token: {token}\n"));
    machine.set(&format!("data-dir: {}\n", machine.dir.join("k3s").display()));
    machine
}

#[test]
fn no_backup_on_a_card_a_disk_or_in_a_bucket_shows_an_object() {
    let storage = Storage::new();
    let disk = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::of(2, &storage.lines());
    plant(&cluster.machines[0]);
    cluster.machines[1].set(&format!("etcd-snapshot-dir: {}\n", disk.path().display()));
    for machine in &mut cluster.machines {
        machine.stop();
        machine.set(ONCE);
        check_often(machine);
        machine.start();
    }
    for machine in &mut cluster.machines {
        machine.ready();
    }

    let card = cluster.machines[0].db_dir().join("backups");
    let places = [card, disk.path().to_owned(), storage.folder()];
    let finished =
        |place: &Path| Vec::from_iter(names(place).into_iter().filter(|name| !name.contains('.')));
    until("each place has the scheduled backup", || {
        places.iter().all(|place| !finished(place).is_empty())
    });
    let on_demand = save(&cluster.machines[0], &[]);
    cluster.machines[1].wait_for_with(Code("backup-copied"), &[&on_demand]);

    for place in &places {
        assert!(finished(place).len() >= 2, "{}", place.display());
        for path in finished(place).iter().map(|name| place.join(name)) {
            assert_eq!(planted_in(&path), 0, "{}", path.display());
        }
    }
    let opened = decrypt_as_in_the_manual(&places[2].join(on_demand), &cluster.machines[0].token());
    assert_eq!(planted_in(opened.path()), PLANTED.len());
}

#[test]
fn unzip_and_age_give_a_file_that_etcd_and_verify_accept() {
    let machine = new_board(TOKEN).started();
    plant(&machine);

    let plain = decrypt_as_in_the_manual(&saved_file(&machine, &[]), TOKEN);
    let status =
        Release::newest().etcdutl().args(["snapshot", "status"]).arg(plain.path()).output();
    assert!(status.as_ref().unwrap().status.success(), "{status:?}");

    let archive = decrypt_as_in_the_manual(&saved_file(&machine, &["--snapshot-compress"]), TOKEN);
    assert!(fs::read(archive.path()).unwrap().starts_with(b"PK"));
    for file in [plain, archive] {
        machine.run(&["etcd-snapshot", "verify", file.path().to_str().unwrap()]);
    }
}

#[test]
fn new_card_restores_with_the_token_alone_from_before_and_after_a_rotation() {
    let machine = new_board(TOKEN).started();
    machine.put(SECRET, "before");
    let before = saved_file(&machine, &[]);
    machine.rotate_token(&[]);
    let new_token = fs::read_to_string(machine.dir.join("new-token")).unwrap();
    machine.put(SECRET, "after");
    let after = saved_file(&machine, &["--snapshot-compress"]);

    for (backup, value, token, other_token) in
        [(before, "before", TOKEN, &*new_token), (after, "after", &*new_token, TOKEN)]
    {
        let restore = ["restore", "--yes", backup.to_str().unwrap()];
        let (status, output) = new_board(other_token).command(&restore);
        assert_eq!(status, CONFIGURATION, "{output}");
        expect_fix(&output, &["--token="]);

        let mut board = new_board(token);
        board.run(&restore);
        board.up();
        assert_eq!(board.value(SECRET), value);
    }
}

#[test]
fn verify_and_import_tell_another_token_from_damage_and_their_fix_works() {
    let machine = new_board(TOKEN).started();
    plant(&machine);
    let backup = saved_file(&machine, &[]);
    let damaged = machine.dir.join("damaged");
    let mut bytes = fs::read(&backup).unwrap();
    bytes[5_000] ^= 1;
    fs::write(&damaged, bytes).unwrap();
    let mut board = new_board("the-token-of-another-time");

    for command in [&["etcd-snapshot", "verify"][..], &["import"]] {
        let (status, output) = board.command(&[command, &[damaged.to_str().unwrap()]].concat());
        assert!(status != 0 && !output.contains("--token="), "{output}");
        assert_mentions(&output, &["damaged file", "fix: "]);

        let intact = [command, &[backup.to_str().unwrap()]].concat();
        let (status, output) = board.command(&intact);
        assert_ne!(status, 0, "{output}");
        expect_fix(&output, &["--token="]);
        board.run(&[&intact[..], &[&format!("--token={TOKEN}")]].concat());
    }

    board.up();
    assert_eq!(board.value(SECRET), "planted-in-a-secret");
}

#[test]
fn backup_in_a_bucket_is_read_in_place() {
    let storage = Storage::new();
    let machine = Machine::configured("pi-1", &storage.lines()).started();
    // The object is longer than one download.
    for number in 10..60 {
        machine.put(&format!("large/{number}"), &number.to_string().repeat(50_000));
    }
    machine.put(SECRET, "replaced");
    plant(&machine);
    let name = save(&machine, &[]);
    fs::remove_file(machine.db_dir().join("backups").join(&name)).unwrap();

    let key = config::keys::find("config").unwrap();
    let sources = ConfigSources {
        command_line: vec![CommandLineArgument::new(key, machine.config().to_str().unwrap())],
        environment: config::EnvVariables::new(),
        host: HostFacts::default(),
        paths: ConfigPaths::default(),
    };
    let config = config::load_to_run(&sources).unwrap().config;
    let opened = block_on(OpenBackup::open(&config, &host::env(), Path::new(&name))).unwrap();

    let mut values = Vec::new();
    let is_secret = |key: &[u8]| key == SECRET.as_bytes();
    let mut database = opened.unwrap().database;
    database.for_each_live(is_secret, |_, value| values.push(value.to_vec())).unwrap();
    assert_eq!(values, [b"planted-in-a-secret"]);
}

#[test]
fn stored_backups_of_the_first_encrypting_release_are_restored() {
    for name in ["0.11.0-backup", "0.11.0-backup.zip"] {
        let sample = format!("{}/tests/released/{name}", env!("CARGO_MANIFEST_DIR"));
        let mut board = new_board("the-token-of-the-sample");

        board.run(&["restore", "--yes", &sample]);

        board.up();
        assert_eq!(board.value(SECRET), "planted-in-a-secret", "{name}");
    }
}
