//! `volume get` and `volume files`, which read single paths of a generation.

use std::path::PathBuf;
use std::time::Instant;

use k3s_server::volumes::model::secrets;
use serde_json::json;

use super::lab::{CLAIM, Lab, OWNER, RECEIVER, VOLUME, fingerprint, shell};
use super::port::post;
use crate::s3::Storage;
use crate::support::machine::until;

/// A name whose characters are special to a shell, to an option parser or to restic's patterns.
const ODD: &str = "-a [1]* b";

fn directory(lab: &Lab, name: &str) -> PathBuf {
    lab.spare_disk().join(name)
}

/// Fetches a path into a new directory with this name, and returns the command's output.
fn get(lab: &Lab, name: &str, options: &[&str], path: &str) -> String {
    let into = format!("--into={}", directory(lab, name).display());
    let ran = lab.read_copy(&[&["get", CLAIM, &format!("./{path}"), &into], options].concat());
    assert_eq!(ran.status, 0, "{}", ran.output());
    ran.out
}

fn refusal(lab: &Lab, name: &str, path: &str) -> String {
    let into = format!("--into={}", directory(lab, name).display());
    let ran = lab.read_copy(&["get", CLAIM, path, &into]);
    assert_ne!(ran.status, 0, "{}", ran.output());
    ran.err
}

#[test]
fn directory_that_changed_during_its_backup_is_listed_and_fetched_as_a_restore_would_give_it() {
    let mut lab = Lab::new(2, "");
    lab.enable(&[]);
    let volume = lab.volume(OWNER);
    let odd = volume.join(ODD);
    shell(&volume, &format!("mkdir -p -- '{ODD}/gone' '-a 1 b'; echo other >'./-a 1 b/other'"));
    shell(
        &odd,
        "echo old >changed; echo 1 >kept; echo 2 >gone/file; ln kept twin; chown 5:6 kept
         echo x >image; truncate -s 30M image; ln -s /etc link; mknod null c 1 3",
    );

    lab.pause_after(Lab::RUNS_TO_BASE);
    let backup = lab.start(&["backup"]);
    let mut agent = lab.paused_agent(OWNER);
    shell(&odd, "echo new >changed; rm -r gone; echo 3 >added");
    lab.pause_after(0);
    assert!(agent.ended().success() && lab.finish(backup).0);
    let repositories = fingerprint(&lab.card(RECEIVER).join("store"));

    let listed = lab.read_copy(&["files", CLAIM, &format!("/{ODD}"), "-o=json"]).json();
    let names = Vec::from_iter(listed["entries"].as_array().unwrap().iter().map(|it| &it["name"]));
    assert_eq!(names, ["added", "changed", "image", "kept", "link", "null", "twin"]);

    assert!(get(&lab, "part", &[], ODD).contains("generation 2"));
    let part = directory(&lab, "part");
    assert_eq!(shell(&part, "ls -A"), format!("{ODD}\n"));
    assert_eq!(fingerprint(&part.join(ODD)), fingerprint(&odd));
    assert_eq!(shell(&part.join(ODD), "stat -c %h twin; du -sm ."), "2\n1\t.\n");

    get(&lab, "one", &["--at=2"], &format!("{ODD}/changed"));
    assert_eq!(shell(&directory(&lab, "one"), "find . -type f -exec cat {} +"), "new\n");

    let missing = refusal(&lab, "none", &format!("/{ODD}/gone/file"));
    assert!(missing.contains("searched generations: 2, 1"), "{missing}");
    assert!(!directory(&lab, "none").exists());
    assert_eq!(fingerprint(&lab.card(RECEIVER).join("store")), repositories);
}

#[test]
fn deleted_file_of_a_deleted_claim_comes_back_from_a_card_and_from_a_bucket() {
    let bucket = Storage::new();
    let mut lab = Lab::new(2, &bucket.lines());
    shell(&lab.volume(OWNER), "head -c 3M /dev/urandom >photo");
    let photo = shell(&lab.volume(OWNER), "cksum photo");
    lab.enable(&["--s3"]);
    until("both copies", || {
        lab.work(OWNER);
        lab.generations() == [1, 2]
    });
    shell(&lab.volume(OWNER), "mv photo other");
    lab.succeeds(&["backup"]);
    lab.delete_volume(VOLUME);

    assert!(get(&lab, "newest", &[], "photo").contains("from generation 2 on S3"));
    assert!(get(&lab, "all", &["--at=1"], "/").contains("from generation 1 on pi-1"));
    assert_eq!(shell(&directory(&lab, "newest"), "cksum *"), photo);
    assert_eq!(
        shell(&directory(&lab, "all"), "ls -A; cksum photo"),
        format!("data\nphoto\n{photo}")
    );

    shell(
        &lab.spare_disk(),
        "mkdir disk empty; mount -t tmpfs -o size=3300K,mode=755 disk disk; ln -s empty link",
    );
    assert!(refusal(&lab, "all", "data").contains("already contains"));
    assert!(refusal(&lab, "link/", "data").contains("symbolic link"));
    shell(&lab.spare_disk(), "mkdir -m 777 shared");
    for name in ["shared", "shared/new"] {
        assert!(refusal(&lab, name, "data").contains("other users"));
    }
    assert!(refusal(&lab, "disk", "other").contains("needs 3.0 MiB"));
    assert_eq!(shell(&lab.spare_disk(), "find disk empty shared -mindepth 1"), "");
    assert_eq!(shell(&lab.spare_disk(), "stat -c %a disk"), "755\n");
}

#[test]
fn files_go_neither_into_a_volume_nor_into_memory_but_a_small_one_fits_on_a_nearly_full_disk() {
    let mut lab = Lab::new(2, "");
    lab.enable(&[]);
    lab.succeeds(&["backup"]);

    // A pod may run as root, so the modes of its volume prove nothing.
    lab.store_volume_on("pi-1", "pvc-2", "other");
    let volume = lab.seen_by_agents(std::path::Path::new("pvc-2"));
    std::fs::create_dir_all(&volume).unwrap();
    let into = format!("--into={volume}/found");
    let refused = lab.read_copy(&["get", CLAIM, "data", &into]).err;
    assert!(refused.contains("/other") && refused.contains("--into"), "{refused}");

    // The same directory has a second path if a link leads to another disk.
    let on_disk = directory(&lab, "linked");
    std::fs::create_dir(&on_disk).unwrap();
    std::fs::remove_dir(&volume).unwrap();
    std::os::unix::fs::symlink(&on_disk, &volume).unwrap();
    assert!(refusal(&lab, "linked/found", "data").contains("/other"));

    let in_memory = tempfile::tempdir_in("/dev/shm").unwrap();
    let into = format!("--into={}", in_memory.path().display());
    let refused = lab.read_copy(&["get", CLAIM, "data", &into]).err;
    assert!(refused.contains("/var/tmp"), "{refused}");
    let advised = tempfile::tempdir_in("/var/tmp").unwrap();
    let into = format!("--into={}", advised.path().display());
    assert_eq!(lab.read_copy(&["get", CLAIM, "data", &into]).status, 0);
    assert!(advised.path().join("data").exists());

    shell(
        &lab.spare_disk(),
        "mkdir full; mount -t tmpfs -o size=20M,mode=755 full full; fallocate -l 19M full/own",
    );
    get(&lab, "full/found", &[], "data");
    assert_eq!(shell(&directory(&lab, "full/found"), "ls"), "data\n");
}

/// With `VOLUME_MEGABYTES=1000` and `--nocapture`, this prints the time for a volume of that size.
#[test]
fn small_file_is_fetched_without_the_data_of_the_others() {
    let given: Option<u64> = std::env::var("VOLUME_MEGABYTES").ok().map(|it| it.parse().unwrap());
    let megabytes = given.unwrap_or(10);
    let mut lab = Lab::new(2, "");
    if given.is_some() {
        lab = lab.with_real_keys();
        let larger = format!("rm card.img; mkfs.ext4 -q card.img {}M", 200 + 4 * megabytes);
        lab.swap_card(OWNER, &larger);
        lab.swap_card(RECEIVER, &larger);
        lab.add_volume(VOLUME);
    }
    lab.enable(&[]);
    let photos = format!("mkdir photos; head -c {megabytes}M /dev/urandom | split -b 2M - photos/");
    shell(&lab.volume(OWNER), &photos);
    lab.succeeds(&["backup"]);
    // The small file is in a small pack of the first generation.
    shell(&lab.card(RECEIVER), "find store/pvc-1/data -type f -size +1024k -delete");

    let began = Instant::now();
    assert!(get(&lab, "small", &[], "data").contains("from generation 2"));
    println!("one file from {megabytes} MiB: {:.1?}", began.elapsed());

    assert_eq!(shell(&directory(&lab, "small"), "cat data"), "1\n");
    assert!(refusal(&lab, "large", "photos").contains("--at"), "their packs are missing");
    assert!(!directory(&lab, "large").exists());
}

#[test]
fn session_of_a_command_only_reads_and_neither_ends_a_backup_nor_is_ended_by_one() {
    let mut lab = Lab::new(2, "");
    lab.enable(&[]);
    let key = secrets::key_of_server(&lab.datastore(), "pi-1").unwrap();
    let open = |writes: bool| {
        let target = json!({ "server": "pi-1" });
        let request = json!({ "volume": VOLUME, "target": target, "writes": writes, "command": 1 });
        post(&lab, &format!("pi-1:{key}"), "session", &request.to_string())
    };
    assert_eq!(open(true).0, 403);
    let before: serde_json::Value = serde_json::from_str(&open(false).1).unwrap();

    lab.pause_after(Lab::RUNS_TO_BASE);
    let backup = lab.start(&["backup"]);
    let mut agent = lab.paused_agent(OWNER);
    assert_eq!(open(false).0, 200);
    lab.pause_after(0);
    assert!(agent.ended().success() && lab.finish(backup).0);

    // A session that has ended would get 401.
    let token = format!("session:{}", before["token"].as_str().unwrap());
    assert_eq!(post(&lab, &token, "repository/config", "").0, 403);
}
