//! The password of the repositories and the keys of the servers: their encryption, and their change.

use std::fs;
use std::path::Path;
use std::process::Command;

use k3s_server::env::host;
use k3s_server::token::{AuthorityHash, Token, rotation};
use k3s_server::volumes::model::secrets::{self, SealedKeyring};
use serde_json::{Value, json};

use super::lab::{Lab, OWNER, RECEIVER, VOLUME, fingerprint, shell};
use super::port::post;
use crate::s3::Storage;
use crate::support::decrypt::decrypt_as_in_the_manual;
use crate::support::machine::{Machine, until};
use crate::support::process::CommandResult;

const POLICY: &str = "/k3s-server/volume-backups";
const KEYRING: &str = "/k3s-server/volume-secrets";

fn password(machine: &Machine) -> String {
    machine.cli(&["volume", "password"]).out.trim().to_owned()
}

fn opens(repository: &Path, password: &str) -> bool {
    let mut restic = Command::new("restic");
    restic.args(["--no-cache", "--no-lock", "snapshots", "--repo"]).arg(repository);
    CommandResult::of(restic.env("RESTIC_PASSWORD", password)).status == 0
}

fn stored(lab: &Lab, key: &str) -> String {
    lab.cluster.any().ctl(&["get", "--print-value-only", key]).trim().to_owned()
}

#[test]
fn backup_of_the_datastore_has_no_password_and_the_rotated_token_alone_decrypts_it() {
    // The third server has not reported since the others started.
    let mut lab = Lab::without_volume(3, "");
    lab.cluster.machines.iter_mut().for_each(Machine::stop);
    lab.cluster.machines[..2].iter_mut().for_each(Machine::start);
    lab.cluster.machines[..2].iter_mut().for_each(|machine| {
        machine.ready();
    });
    let server = lab.cluster.any();
    server.run(&["volume", "enable"]);
    assert_eq!(lab.state().policy.unwrap().password, "");
    let written_down = password(server);
    until("the token's copy", || !lab.state().sealed.unwrap().for_token.is_empty());
    // Unlike a backup of the server's own, this file is not encrypted as a whole.
    server.ctl(&["snapshot", "save", server.dir.join("snapshot").to_str().unwrap()]);
    let found = |text: &str| shell(&server.dir, &format!("grep -lF {text} snapshot || true"));
    assert_eq!((written_down.len(), found(&written_down)), (64, String::new()));
    assert_ne!(found("volume-secrets"), "");

    let (before, token) = (lab.state().sealed.unwrap().token_id, "another-long-secret-text");
    let [authority, key] =
        ["ca.crt", "ca.key"].map(|it| fs::read(server.tls_dir().join(it)).unwrap());
    let new = Token::parse(token).unwrap().password;
    let rotated = rotation::seal(&*host::env().entropy, &key, AuthorityHash::of(&authority), &new);
    lab.put(str::from_utf8(rotation::KEY).unwrap(), &rotated);
    until("the new token's copy", || lab.state().sealed.unwrap().token_id != before);
    assert_eq!(password(server), written_down);

    // A restore into a cluster of several servers keeps that cluster's CA.
    let other =
        Machine::configured("other", &format!("cluster-init: true\ntoken: {token}\n")).started();
    for key in [KEYRING, POLICY] {
        other.ctl(&["put", key, &stored(&lab, key)]);
    }
    until("the other cluster decrypts it", || password(&other) == written_down);
}

#[test]
fn plain_secrets_of_an_earlier_release_are_encrypted_and_the_next_job_succeeds() {
    let mut lab = Lab::new(2, "");
    lab.put(
        POLICY,
        br#"{"is_enabled":true,"enabled_at":1,"interval_seconds":21600,"keep":8,
            "second_target":null,"password":"written-down","server_secret":"leaked"}"#,
    );
    lab.enable(&[]);

    until("the encryption", || !stored(&lab, POLICY).contains("written-down"));
    assert_eq!(password(lab.cluster.any()), "written-down");
    lab.succeeds(&["backup"]);
    assert!(opens(&lab.card(RECEIVER).join("store").join(VOLUME), "written-down"));
}

#[test]
fn plain_password_beside_the_keyring_of_another_ca_loses_none_of_its_passwords() {
    let lab = Lab::without_volume(1, "");
    let server = lab.cluster.any();
    server.run(&["volume", "enable"]);
    let encrypted = password(server);
    until("the token's copy", || !lab.state().sealed.unwrap().for_token.is_empty());
    let mut policy = lab.state().policy.unwrap();
    policy.password = "written-down".to_owned();

    let token = "a-long-secret-text";
    let other =
        Machine::configured("other", &format!("cluster-init: true\ntoken: {token}\n")).started();
    other.ctl(&["put", KEYRING, &stored(&lab, KEYRING)]);
    other.ctl(&["put", POLICY, &serde_json::to_string(&policy).unwrap()]);
    until("the encryption", || !other.value(POLICY).contains("written-down"));

    let record: SealedKeyring = serde_json::from_str(&other.value(KEYRING)).unwrap();
    let keyring = record.open_with_token(&Token::parse(token).unwrap().password).unwrap();
    assert_eq!(Vec::from_iter(keyring.all()), ["written-down", &encrypted]);
}

#[test]
fn change_of_the_password_survives_a_power_cut_an_absent_disk_and_a_restored_datastore() {
    let mut lab = Lab::new(2, "").with_real_keys();
    let mount = "mkdir disk; mount -o loop disk.img disk";
    shell(lab.cluster.dir(), &format!("mkfs.ext4 -q disk.img 50M; {mount}"));
    lab.enable(&[&format!("--disk=pi-1:{}/disk", lab.cluster.dir().display())]);
    until("both copies", || {
        lab.work(OWNER);
        lab.generations().len() == 2
    });
    let (on_card, on_disk) =
        (lab.card(RECEIVER).join("store/pvc-1"), lab.cluster.dir().join("disk/pvc-1"));
    let (old, old_record) = (password(lab.cluster.any()), stored(&lab, KEYRING));
    // Where /tmp is a file system of its own, the bare mount point would pass for a disk.
    shell(lab.cluster.dir(), "umount disk; rmdir disk");

    // A running job holds the change between adding the new key and deleting the old one.
    lab.pause_after(1);
    let mut backup = lab.start(&["backup"]);
    let mut agent = lab.paused_agent(OWNER);
    backup.kill();
    let mut change = lab.start(&["password", "--change"]);
    until("the second key", || fs::read_dir(on_card.join("keys")).unwrap().count() == 2);
    let new = password(lab.cluster.any());
    assert!(new != old && change.printed().starts_with(&new));
    lab.cut_power(RECEIVER, || change.kill());
    agent.ended();
    until("only the disk is left", || lab.state().pending_password_changes().len() == 1);
    assert!(opens(&on_card, &new) && !opens(&on_card, &old));
    until("the warning", || lab.condition("volume-password")["severity"] == "warning");

    shell(lab.cluster.dir(), mount);
    until("the disk is converted", || lab.state().pending_password_changes().is_empty());
    assert!(opens(&on_disk, &new) && !opens(&on_disk, &old));

    lab.put(KEYRING, old_record.as_bytes());
    until("a store repairs the record", || password(lab.cluster.any()) == new);
    let expected = fingerprint(&lab.volume(OWNER));
    lab.new_card(OWNER);
    lab.succeeds(&["restore"]);
    assert_eq!(fingerprint(&lab.volume(OWNER)), expected);
}

#[test]
fn change_of_the_password_reaches_a_bucket_after_a_backup_of_the_datastore_that_has_it() {
    let bucket = Storage::new();
    let mut lab = Lab::new(2, &bucket.lines()).with_real_keys();
    lab.enable(&["--s3"]);
    until("both copies", || {
        lab.work(OWNER);
        lab.generations().len() == 2
    });
    assert!(lab.succeeds(&["password", "--change"]).contains("S3"));
    let for_token = lab.state().sealed.unwrap().for_token;
    let backup = shell(&bucket.folder(), "ls -t volume-password-* | head -n 1");
    let opened =
        decrypt_as_in_the_manual(&bucket.folder().join(backup.trim()), "a-long-secret-text");
    shell(
        lab.cluster.dir(),
        &format!("grep -qF {} {}", &for_token[..128], opened.path().display()),
    );
    let (new, target) = (password(lab.cluster.any()), json!("s3"));
    let key = secrets::key_of_server(&lab.datastore(), "pi-2");
    let request = json!({ "volume": VOLUME, "target": target, "writes": true }).to_string();
    let (_, session) = post(&lab, &format!("pi-2:{}", key.unwrap()), "session", &request);
    assert_eq!(serde_json::from_str::<Value>(&session).unwrap()["password"], new);
    lab.succeeds(&["backup"]);
}
