//! Scheduled and requested backups, their targets, and the ways in which they fail.

use std::fs;

use k3s_server::k3s::objects::schema::{AnyObject, PersistentVolume};
use k3s_server::k3s::objects::{Object as _, stored};
use k3s_server::volumes::model::secrets;
use prost::Message as _;
use serde_json::{Value, json};

use super::budget::fill;
use super::lab::{CLAIM, Lab, OWNER, RECEIVER, VOLUME, envelope, fingerprint, shell};
use super::port::post;
use crate::s3::Storage;
use crate::support::machine::until;

/// Returns the script of the manual's section on reading a repository without k3s-server.
fn manual_restore() -> &'static str {
    let manual = include_str!("../../../docs/reference/volumes.md");
    let start = manual.find("changes=$(restic").unwrap();
    &manual[start..start + manual[start..].find("```").unwrap()]
}

#[test]
fn files_that_change_during_a_backup_are_restored_as_of_one_instant_also_by_plain_restic() {
    let mut lab = Lab::new(2, "");
    let status = lab.cluster.any().run(&["status"]);
    assert!(status.contains("All is well") && status.contains(CLAIM), "{status}");
    assert!(!lab.dir(OWNER).join("run/volume-store").exists());
    let volume = lab.volume(OWNER);
    shell(
        &volume,
        r"mkdir -p cold/empty warm; echo x >cold/suid; echo y >warm/a; echo z >gone; mkfifo pipe
          ln -s /nowhere link; mknod warm/null c 1 3; printf x >$(printf 'caf\351'); ln cold/suid twin
          chown -R 1234:567 . ; chmod 4750 cold/suid; chmod 2770 warm; chmod 777 .",
    );
    lab.enable(&["--keep=2"]);
    until("status has its copy", || lab.cluster.any().run(&["status"]).contains("1 of 1"));
    until("the page shows the copy", || {
        let page = lab.cluster.any().get("/");
        let entry = page.rsplit_once(CLAIM).and_then(|(_, rest)| rest.split("</div>").next());
        entry.is_some_and(|entry| entry.contains("pi-1"))
    });

    lab.pause_after(Lab::RUNS_TO_BASE);
    shell(&volume, "echo journal >warm/journal");
    let command = lab.start(&["backup"]);
    let mut agent = lab.paused_agent(OWNER);
    shell(&volume, "echo new >>warm/a; rm warm/journal gone; mkdir gone; ln -sfn a warm/link");
    lab.pause_after(0);
    assert!(agent.ended().success() && lab.finish(command).0);
    let expected = fingerprint(&volume);
    let (dir, _) = lab.with_restic(RECEIVER, manual_restore());
    let (_, password) = lab.with_restic(RECEIVER, "echo \"$RESTIC_PASSWORD\"");
    assert_eq!(lab.cluster.any().cli(&["volume", "password"]).out, password);
    assert_eq!(fingerprint(&dir.join("volume")), expected);

    lab.new_card(OWNER);
    lab.succeeds(&["restore"]);
    assert_eq!(fingerprint(&volume), expected);
    assert!(!volume.join("warm/null").exists());
    shell(&volume, "echo later >data");
    lab.succeeds(&["restore"]);
    assert_eq!(fs::read_to_string(volume.join("data")).unwrap(), "later\n");
    lab.succeeds(&["backup", CLAIM]);
    assert_eq!(lab.generations(), [2, 3]);
    let listed = lab.cluster.any().cli(&["volume", "list", "-o", "json"]).json();
    let copy = &listed["volumes"][0]["copies"][0];
    assert_eq!((&copy["target"], &copy["generations"]), (&json!("pi-1"), &json!(2)));
}

#[test]
fn a_missing_empty_or_recreated_directory_never_replaces_the_copies() {
    let mut lab = Lab::new(2, "");
    lab.enable(&["--keep=1"]);
    let storage = lab.card(OWNER).join("storage");
    let cases = [
        ("rm pvc-1/data", "--force"),
        ("rmdir pvc-1", "`k3s-server volume restore`"),
        ("mkdir pvc-1; echo fresh >pvc-1/data", "--force"),
    ];
    for (change, fix) in cases {
        shell(&storage, change);
        assert!(lab.fails(&["backup"]).contains(fix), "{change}");
        assert_eq!(lab.generations(), [1]);
    }
    assert_eq!(lab.condition("volume-directory-stale")["board"], "pi-2");
    lab.fails(&["restore"]);
    assert_eq!(shell(&storage, "cat pvc-1/data"), "fresh\n");
    lab.succeeds(&["backup", CLAIM, "--force"]);
    assert_eq!(lab.generations(), [2]);
}

#[test]
fn a_receiver_keeps_its_reserve_and_changed_bytes_are_found() {
    let mut lab = Lab::new(2, "");
    lab.enable(&[]);
    let card = lab.card(RECEIVER);
    let free_percent = || {
        let found = nix::sys::statvfs::statvfs(&card).unwrap();
        found.blocks_available() * 100 / found.blocks()
    };
    fill(&card, "other", 17);
    shell(&lab.volume(OWNER), "head -c 20M /dev/urandom >large");
    assert!(lab.fails(&["backup", CLAIM]).contains("must keep 12 %"));
    lab.condition("volume-backup-failed");
    assert_eq!(lab.generations(), [1]);
    assert!(free_percent() >= 16, "nothing was written");

    // The kubelet leaves unused images on a card that is this full.
    shell(&lab.volume(OWNER), "rm large; head -c 100K /dev/urandom >small");
    lab.succeeds(&["backup"]);

    shell(&card, "rm other");
    // The pack keeps its size, so only a check that reads it finds the damage. Its name decides
    // which part that is.
    let pack = shell(&card, "ls -S store/pvc-1/data/*/* | head -n 1");
    shell(&card, &format!("printf damaged | dd conv=notrunc seek=1 of={pack}"));
    let part = u32::from_str_radix(pack.split('/').nth(3).unwrap(), 16).unwrap() % 7;
    let mut record = lab.state().record(VOLUME).clone();
    record.repositories[0].successes = 4 * part + 3;
    lab.put(&format!("/k3s-server/volumes/{VOLUME}"), &serde_json::to_vec(&record).unwrap());
    assert!(lab.fails(&["backup"]).contains("restic check"));
    let kept = lab.generations();
    assert!(lab.fails(&["backup"]).contains("restic check"));
    assert_eq!(lab.generations(), kept, "a damaged repository gets no new generations");
    shell(&card, "mv store/pvc-1 store/damaged");
    lab.succeeds(&["backup"]);
}

#[test]
fn a_board_can_use_only_the_repositories_of_its_own_volumes_and_only_their_files() {
    let mut lab = Lab::new(2, "");
    lab.enable(&[]);
    let post = |credentials: &str, path: &str, body: &str| post(&lab, credentials, path, body);
    let open = |board: &str, key_of: &str, volume: &str, writes: bool| {
        let request = json!({ "volume": volume, "target": { "server": "pi-1" }, "writes": writes });
        let key = secrets::key_of_server(&lab.datastore(), key_of).unwrap();
        post(&format!("{board}:{key}"), "session", &request.to_string())
    };
    assert_eq!(open("pi-2", "pi-1", VOLUME, true).0, 401);
    assert_eq!(open("pi-1", "pi-1", VOLUME, true).0, 403);
    assert_eq!(open("pi-1", "pi-1", VOLUME, false).0, 403);
    assert_eq!(open("pi-2", "pi-2", "../other", true).0, 403);
    let session = || {
        let session: Value = serde_json::from_str(&open("pi-2", "pi-2", VOLUME, true).1).unwrap();
        format!("session:{}", session["token"].as_str().unwrap())
    };
    let (ended, current, wrong_hash) = (session(), session(), "0".repeat(64));
    let before = fingerprint(&lab.card(RECEIVER).join("store"));
    assert_eq!(post(&ended, "repository/config", "").0, 401);
    assert_eq!(post(&current, "repository/../other/config", "").0, 404);
    assert_eq!(post(&current, &format!("repository/data/{wrong_hash}"), "x").0, 400);
    assert_eq!(fingerprint(&lab.card(RECEIVER).join("store")), before);

    let removed = format!("{:x}", lab.cluster.machines[OWNER].id());
    lab.cluster.machines[RECEIVER].ctl(&["member", "remove", &removed]);
    until("the removed board's session ends", || post(&current, "repository/none", "").0 == 401);
}

#[test]
fn a_bucket_or_a_disk_is_a_second_target_that_restores_without_the_first() {
    let bucket = Storage::new();
    let mut lab = Lab::new(2, &bucket.lines());
    lab.enable(&["--s3"]);
    until("both copies", || {
        lab.work(OWNER);
        lab.generations() == [1, 2]
    });
    let expected = fingerprint(&lab.volume(OWNER));
    lab.new_card(OWNER);
    lab.succeeds(&["restore"]);
    assert_eq!(fingerprint(&lab.volume(OWNER)), expected);

    // A bare mount point is on the server's card, even if this machine's /tmp is a tmpfs.
    let card = lab.card(RECEIVER);
    shell(lab.cluster.dir(), &format!("mkdir disk; mount --bind {} disk", card.display()));
    let disk = format!("--disk=pi-1:{}/disk", lab.cluster.dir().display());
    lab.succeeds(&["enable", &disk]);
    assert!(lab.fails(&["backup"]).contains("/disk"), "the disk is not mounted");
    shell(lab.cluster.dir(), "umount disk; mount -t tmpfs -o size=50M disk disk");
    lab.succeeds(&["backup"]);
    lab.new_card(OWNER);
    lab.new_card(RECEIVER);
    lab.succeeds(&["restore"]);
    assert_eq!(fingerprint(&lab.volume(OWNER)), expected);
}

#[test]
fn copies_outlive_their_claim_and_an_annotation_excludes_one() {
    let mut lab = Lab::new(2, "");
    lab.enable(&[]);
    lab.fails(&["forget", VOLUME, "--yes"]);
    lab.cluster.any().ctl(&["del", &format!("{}{VOLUME}", PersistentVolume::PREFIX)]);
    let mut claim = AnyObject::default();
    claim.metadata.annotations.insert("k3s-server.io/backup".to_owned(), "false".to_owned());
    let key = format!("/registry/persistentvolumeclaims/default/{CLAIM}");
    lab.put(&key, &envelope(&claim.encode_to_vec()));
    lab.add_volume("pvc-2");
    lab.fails(&["backup", CLAIM]);
    lab.put(&key, stored::CLAIM);

    let (new, repository) =
        (lab.card(OWNER).join("storage/pvc-2"), lab.card(RECEIVER).join("store/pvc-1"));
    shell(&new, "rm data");
    lab.succeeds(&["restore", CLAIM, "--from", VOLUME]);
    assert_eq!(shell(&new, "cat data"), "1\n");
    assert!(lab.fails(&["forget", VOLUME]).contains("--yes"), "nobody can be asked");
    assert!(repository.exists());
    lab.succeeds(&["forget", VOLUME, "--yes"]);
    assert!(!repository.exists());
}

#[test]
fn old_copies_on_a_filling_card_are_a_warning_whose_command_frees_only_them() {
    let mut lab = Lab::new(2, "");
    shell(&lab.volume(OWNER), "head -c 8M /dev/urandom >photo");
    lab.enable(&["--keep=1"]);
    shell(&lab.volume(OWNER), "rm photo");
    lab.succeeds(&["backup"]);
    lab.succeeds(&["restore", CLAIM]);
    until("the line in status", || {
        lab.cluster.any().run(&["status", "--details"]).contains("old copies")
    });
    assert!(!lab.cluster.any().run(&["status"]).contains("volume forget"), "space is plentiful");
    lab.fails(&["forget", CLAIM, "--at=2", "--yes"]);
    lab.succeeds(&["forget", CLAIM, "--dry-run"]);
    assert_eq!((lab.generations(), lab.replaced(OWNER).len()), (vec![1, 2], 1));

    let card = lab.card(RECEIVER);
    fill(&card, "other", 19);
    lab.apply_fix("volume-old-copies", 0);

    assert_eq!((lab.generations(), lab.replaced(OWNER).len()), (vec![2], 0));
    assert_eq!(shell(&card, "du -sm store | cut -f 1"), "1\n");
    lab.new_card(OWNER);
    lab.succeeds(&["restore"]);
    assert_eq!(shell(&lab.volume(OWNER), "cat data"), "1\n");
}
