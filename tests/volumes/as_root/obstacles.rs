//! Volumes that must not or cannot be copied as they are: those on an encrypted device or on another
//! kind of file system, those on a board without memory, and those beside an unreadable record.

use std::os::unix::fs::MetadataExt as _;

use k3s_server::boards::fetch_reports;
use k3s_server::boards::volume_jobs::VolumeJobs;
use k3s_server::client::block_on;
use nix::sys::stat::{major, minor};

use super::lab::{CLAIM, Lab, OWNER, RECEIVER, VOLUME, shell};
use crate::support::machine::until;

/// Makes sysfs describe the owner's card as cryptsetup's devices are described. The test hosts'
/// kernel may lack dm-crypt. The mount ends with the test's thread.
fn encrypt_card(lab: &Lab) {
    let device = lab.card(OWNER).metadata().unwrap().dev();
    let in_sysfs = format!("/sys/dev/block/{}:{}", major(device), minor(device));
    let describe = "mkdir -p luks/dm; echo CRYPT-LUKS2-0123-data >luks/dm/uuid";
    shell(lab.cluster.dir(), &format!("{describe}; mount --bind luks {in_sysfs}"));
}

fn has_repository(lab: &Lab) -> bool {
    lab.card(RECEIVER).join("store").join(VOLUME).exists()
}

#[test]
fn encrypted_volume_reaches_a_card_only_with_an_annotation() {
    let mut lab = Lab::without_volume(2, "");
    encrypt_card(&lab);
    lab.add_volume(VOLUME);
    lab.annotate("k3s-server.io/backup", "true");
    lab.revive_stores();

    let fix = lab.condition("volume-not-copied")["remedy"].to_string();
    assert!(lab.fails(&["backup"]).contains("encrypted"));
    assert!(!has_repository(&lab));

    let consent = "k3s-server.io/backup-allow-plain-cards";
    assert!(fix.contains(&format!("-n default pvc {CLAIM} {consent}=true")), "{fix}");
    lab.annotate(consent, "true");
    until("the copy on the card", || {
        lab.work_everywhere();
        lab.generations() == [1]
    });
    assert_eq!(lab.condition_ids(), [""; 0]);
}

#[test]
fn earlier_copies_of_an_encrypted_volume_are_reported_and_a_disk_still_gets_new_ones() {
    let mut lab = Lab::new(2, "");
    lab.enable(&[]);
    encrypt_card(&lab);
    shell(lab.cluster.dir(), "mkdir disk; mount -t tmpfs -o size=50M disk disk");
    lab.succeeds(&["enable", &format!("--disk=pi-1:{}/disk", lab.cluster.dir().display())]);
    lab.succeeds(&["backup"]);
    assert_eq!(lab.state().record(VOLUME).repositories[0].generations.len(), 1);

    lab.apply_fix("volume-not-copied", 0);

    assert!(!has_repository(&lab));
    until("status names the volume", || {
        let status = lab.cluster.any().run(&["status", "--details"]);
        status.contains("All is well") && status.contains("encrypted")
    });
}

#[test]
fn volume_on_another_file_system_has_one_warning_whose_fix_ends_it() {
    let mut lab = Lab::without_volume(2, "");
    shell(&lab.card(OWNER), "mkdir storage; mount -t tmpfs nas storage");
    lab.add_volume(VOLUME);
    lab.revive_stores();

    let condition = lab.condition("volume-backup-failed");
    assert!(condition["sentence"].to_string().contains("of type tmpfs"), "{condition}");
    assert!(condition["remedy"].to_string().contains("k3s-server.io/backup=false"), "{condition}");
    assert_eq!(lab.condition_ids(), ["volume-backup-failed"]);

    lab.annotate("k3s-server.io/backup", "false");
    until("the warning ends", || lab.condition_ids().is_empty());
}

#[test]
fn backup_stops_when_memory_gets_short_and_succeeds_later() {
    let mut lab = Lab::new(2, "");
    lab.enable(&[]);
    let top = lab.cluster.dir();
    shell(top, "cat /proc/meminfo >meminfo; mount --bind meminfo /proc/meminfo");
    let set_available = |kib: u64| {
        // The agent must never read an empty file, so the line is overwritten in place.
        shell(top, &format!("printf 'MemAvailable: %12d kB\\n' {kib} 1<>meminfo"));
    };
    set_available(1 << 20);
    // The scan looks at the memory after some thousand entries.
    shell(&lab.volume(OWNER), "seq 5000 | xargs touch");

    lab.pause_after(Lab::RUNS_TO_BASE);
    let command = lab.start(&["backup"]);
    let mut agent = lab.paused_agent(OWNER);
    set_available(60 << 10);
    lab.pause_after(0);

    assert!(agent.ended().success());
    let (is_done, printed) = lab.finish(command);
    assert!(!is_done && printed.contains("60.0 MiB"), "{printed}");
    assert_eq!(lab.generations(), [1]);

    set_available(1 << 20);
    lab.succeeds(&["backup"]);
}

#[test]
fn jobs_of_a_monitor_that_cannot_read_its_state_count_as_outdated() {
    let mut lab = Lab::new(2, "");
    lab.enable(&[]);
    let is_outdated = || {
        let reports = block_on(fetch_reports(&lab.datastore())).unwrap().ok()?;
        Some(reports[0].section::<VolumeJobs>()?.is_outdated)
    };
    until("the monitor has published its jobs", || is_outdated() == Some(false));

    lab.put("/k3s-server/volumes/damaged", b"garbage");
    until("the jobs are outdated", || is_outdated() == Some(true));

    lab.put("/k3s-server/volumes/damaged", b"{}");
    until("the jobs are current again", || is_outdated() == Some(false));
}
