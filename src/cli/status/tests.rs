//! Tests of the page that `status` prints.

use expect_test::expect;

use super::*;
use k3s_server_base::hardware::{Medium, Missing};
use k3s_server_base::proto::node::{BackupFile, BackupStatus};

fn status() -> ServerStatus {
    ServerStatus {
        cluster: 0xc1,
        node: 0xa1,
        name: "pi-1".to_owned(),
        release: "0.1.0".to_owned(),
        role: "follower".to_owned(),
        leader: 0xa2,
        term: 7,
        last: 130,
        committed: 120,
        applied: 100,
        checkpoint: 90,
        revision: 5_678,
        store_bytes: 13_000_000,
        quota_bytes: 2 << 30,
        barriers: 20_123,
        barrier_p50: 4_000,
        barrier_p90: 8_000,
        barrier_p99: 512_000,
        barrier_slowest: u64::MAX,
        written: 312 << 20,
        written_since: 86_400 * 20_000 + 9 * 3_600 + 12 * 60,
        alarms: vec!["NOSPACE (a1)".to_owned()],
        last_error: "the card refused a write".to_owned(),
        last_error_at: 1_800_003_600,
        notice: String::new(),
        pid: 812,
        resident_bytes: 19_000_000,
        backups: Some(BackupStatus {
            name: "etcd-snapshot-pi-1-1800000000".to_owned(),
            made: 1_800_000_000,
            bytes: 13_000_000,
            servers: vec!["pi-1".to_owned(), "pi-2".to_owned()],
            overdue_secs: 0,
            trouble: "the card is full".to_owned(),
        }),
        ..ServerStatus::default()
    }
}

fn board() -> BoardHardware {
    BoardHardware {
        model: Some("Raspberry Pi 4 Model B Rev 1.4".to_owned()),
        card: Some(Card {
            device: "mmcblk0".to_owned(),
            medium: Medium::SdCard,
            name: Some("SC32G".to_owned()),
            identity: None,
            bytes: Some(31_914_983_424),
            used: None,
            spare: None,
        }),
        mount: Some(Mount {
            source: "/dev/mmcblk0p2".to_owned(),
            point: "/".into(),
            kind: "ext4".to_owned(),
            options: vec!["noatime".to_owned(), "commit=60".to_owned()],
        }),
        missing: vec![Missing {
            weight: Importance::Needed,
            what: "the kernel's memory controller is off, and K3s does not start without it".to_owned(),
            fix: "add ` cgroup_enable=memory` at the end of the one line in /boot/firmware/cmdline.txt, and reboot".to_owned(),
        }],
    }
}

fn page(server: Result<(ServerStatus, Option<ClusterMembers>), String>) -> Page {
    Page {
        deletions: Default::default(),
        quarantined: Vec::new(),
        worker_of: None,
        token_cost: None,
        server,
        overview: None,
        workers: Vec::new(),
        volumes: None,
        own_backups: None,
        configured: true,
        report: Some(PhaseReport {
            phase: StartupPhase::Failed,
            detail: "1 setting differs\n  flag  here".to_owned(),
            pid: 0,
            exit: Some(78),
        }),
        unit: Some(UnitState {
            active: "failed".to_owned(),
            sub: "failed".to_owned(),
            result: "exit-code".to_owned(),
            ..UnitState::default()
        }),
        k3s: None,
        has_k3s: false,
        synchronized: Some(true),
        disk: Disk { directory: "/var/lib/k3s-server".to_owned(), identity: Ok(None) },
        board: board(),
        celsius: None,
        supply: None,
        free_bytes: Some(20 << 30),
    }
}

#[test]
fn a_running_server_is_one_page() {
    let mut text = running(&status(), &backups::lines(&status(), None, None));
    let page = page(Err(String::new()));
    text.push_str(&page.surroundings());
    text.push_str(&advice(&page.board));
    expect![[r#"
        pi-1 is follower in term 7, k3s-server 0.1.0, pid 812
          cluster     c1, this is node a1
          log         entry 120 committed, 100 applied (20 behind), checkpoint at 90
          datastore   12.4 MiB of 2.0 GiB, revision 5678
          fsyncs      20123; p50 4 ms, p90 8 ms, p99 512 ms, max more than 30 s
          written     312.0 MiB today, since 09:12 UTC
          memory      18.1 MiB
          backup      2027-01-15 08:00 UTC, 12.4 MiB: etcd-snapshot-pi-1-1800000000 on
                      pi-1, pi-2; the last attempt FAILED: the card is full
          ALARM       NOSPACE (a1)
          last error  2027-01-15 09:00 UTC, the card refused a write
          board       Raspberry Pi 4 Model B Rev 1.4
          card        SC32G, SD card, 29.7 GiB (mmcblk0), wear not reported
          mount       /dev/mmcblk0p2 on /, ext4 noatime,commit=60, 20.0 GiB free
          clock       synchronized with a time server
        MISSING: the kernel's memory controller is off, and K3s does not start without
                 it
          fix: add ` cgroup_enable=memory` at the end of the one line in
               /boot/firmware/cmdline.txt, and reboot
    "#]]
    .assert_eq(&text);
}

#[test]
fn an_unresponsive_server_is_shown_with_its_last_phase() {
    let page = page(Err("no server answers:\n  https://127.0.0.1:2379: refused".to_owned()));
    assert!(!page.serves());
    expect![[r#"
        k3s-server is not responding
          error       no server answers: https://127.0.0.1:2379: refused
          unit        failed (failed), result exit-code
          phase       failed, exit status 78: 1 setting differs
                        flag  here
          on disk     /var/lib/k3s-server: no datastore yet
    "#]]
    .assert_eq(&page.stopped(page.server.as_ref().err().map_or("", String::as_str)));
    let json = page.as_json();
    assert_eq!(json["serves"], json!(false));
    assert_eq!(json["phase"]["exit"], json!(78));
    assert_eq!(json["card"]["name"], json!("SC32G"));
}

#[test]
fn a_server_that_waits_for_the_others_lists_its_backups_and_the_choices_of_the_fix() {
    let file = |made| BackupFile {
        name: format!("etcd-snapshot-pi-1-{made}"),
        made,
        bytes: 2_048,
        ours: Some(true),
        ..BackupFile::default()
    };
    let mut page = page(Err(String::new()));
    page.unit = None;
    page.own_backups =
        Some(OwnBackups::of("pi-1", Ok(vec![file(1_800_000_000), file(1_800_003_600)])));
    page.report = Some(PhaseReport {
        phase: StartupPhase::Meeting,
        detail: "waiting for pi-2; fix: start pi-2\nor reset".to_owned(),
        pid: std::process::id(),
        exit: None,
    });
    expect![[r#"
        k3s-server is not serving yet
          startup     waiting for pi-2
          fix         start pi-2
                      or reset
          on disk     /var/lib/k3s-server: no datastore yet
          own backups etcd-snapshot-pi-1-1800003600, 2027-01-15 09:00 UTC, 2.0 KiB
                      etcd-snapshot-pi-1-1800000000, 2027-01-15 08:00 UTC, 2.0 KiB
    "#]]
    .assert_eq(&page.stopped(""));
}

#[test]
fn a_worker_is_healthy_without_a_datastore() {
    let unit = |active: &str| UnitState { active: active.to_owned(), ..UnitState::default() };
    let mut page = page(Err("a worker has no datastore".to_owned()));
    page.worker_of = Some("https://pi-1:6443".to_owned());
    let failed_start = page.report.take();
    expect!["this board is a worker of https://pi-1:6443, and has no datastore\n"]
        .assert_eq(&page.stopped("a worker has no datastore"));
    assert!(!page.works());
    assert!(page.surroundings().contains("K3s         not installed"));
    page.k3s = Some(K3s { version: None, unit: unit("active") });
    assert!(page.works() && !page.serves());
    assert!(!page.surroundings().contains("not installed"));

    page.report = failed_start;
    assert!(!page.works() && page.stopped("").contains("1 setting differs"));
}

#[test]
fn summary_names_a_link_that_was_broken_lately() {
    let mut status = status();
    status.broken_links.push(Default::default());
    status.broken_links[0].what = "pi-2 loses large packets".to_owned();

    let text = page(Err(String::new())).local_problems(&status, None);

    assert!(text.contains("pi-2 loses large packets"), "{text}");
}

#[test]
fn json_has_numbers_and_not_sentences() {
    let json = server_json(&status());
    assert_eq!(json["lag"], json!(20));
    assert_eq!(json["barriers"]["p99_micros"], json!(512_000));
    assert_eq!(json["leader"], json!("a2"));
}
