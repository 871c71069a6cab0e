//! Fixed sequences in which a date or a newer copy must not delete data, and the command that does.

use super::deletions::DAY;
use super::world::{APPS, Card, Writes};
use super::{Owner, first_command, terminal};
use crate::model::records::BackupTarget;
use crate::rules::report;
use k3s_server_appliance::conditions::Kind;

const DATA: &str = "shop/data";

/// Returns a cluster with a disk that keeps two generations, and whose apps have many new rows.
fn cluster() -> Owner {
    let mut owner = Owner::new(1, None);
    let policy = owner.world.state.policy.as_mut().unwrap();
    (policy.keep, policy.is_keep_explicit) = (2, true);
    policy.second_target = Some(BackupTarget::Disk { server: "pi-3".into(), path: "/mnt".into() });
    owner.world.are_rows_kept = true;
    owner.world.deletions.clear();
    (0..40).for_each(|_| owner.world.run_apps());
    owner
}

impl Owner {
    fn run(&mut self, line: &str) {
        let result = terminal::run(&mut self.world, line, None);
        assert_eq!(
            (result, &self.world.violation),
            (Ok(()), &None),
            "{}",
            self.world.log.join("\n")
        );
    }

    /// Makes the scheduled backups, and returns the shop's data in them.
    fn copied(&mut self) -> Writes {
        self.run_schedule(6, None);
        self.writes(DATA).unwrap()
    }

    fn months_pass(&mut self) {
        (0..3).for_each(|_| self.run_schedule(40 * 24, None));
        assert_eq!(self.world.violation, None);
    }

    /// Returns the number of targets that have a generation of a claim with exactly this data.
    fn copies_of(&self, claim: &str, data: &Writes) -> usize {
        let all =
            self.world.repositories(false).flatten().filter(|it| self.world.claims[it.0] == claim);
        all.filter(|it| it.1.iter().any(|(_, writes)| writes == data)).count()
    }

    fn old_bytes(&self) -> Option<u64> {
        report::report(&self.world.state).old_copies_bytes
    }
}

#[test]
fn generation_before_a_loss_stays_until_it_is_forgotten_also_if_unverified_or_months_old() {
    for (is_unverified, days_off) in [(true, 0), (false, 60)] {
        let mut owner = cluster();
        owner.world.are_apps_busy = is_unverified;
        let photo = owner.copied();
        owner.world.are_apps_busy = false;
        owner.world.state.now += days_off * DAY;
        assert_eq!(owner.old_bytes(), None);
        owner.lose_files();
        owner.months_pass();
        assert_eq!(owner.copies_of(DATA, &photo), 2);
        owner.run("forget shop/data");
        assert_eq!([DATA, "shop/log"].map(|it| owner.copies_of(it, &photo)), [0, 2]);
        owner.run("forget --all");
        assert_eq!(owner.old_bytes(), None);
    }
}

#[test]
fn trying_one_generation_deletes_no_other_of_any_claim_of_the_app() {
    for (is_unverified, option) in [(true, ""), (false, " --alone")] {
        let mut owner = cluster();
        owner.world.are_apps_busy = is_unverified;
        let both = [owner.copied(), owner.copied()];
        owner.world.are_apps_busy = false;
        let record = owner.world.state.record(&owner.world.volume(DATA).name);
        owner.run(&format!(
            "restore {DATA} --at {} --restart{option}",
            record.last_generation().unwrap().number
        ));
        for claim in [DATA, "shop/log"] {
            assert_eq!(both.each_ref().map(|it| owner.copies_of(claim, it)), [2, 2], "{claim}");
        }
    }
}

#[test]
fn recreated_claim_keeps_all_earlier_data_while_that_is_offered_and_the_last_afterwards() {
    let mut owner = cluster();
    let both = [owner.copied(), owner.copied()];
    owner.reinstall("shop", 0);
    owner.months_pass();
    assert_eq!(both.each_ref().map(|it| owner.copies_of(DATA, it)), [2, 2]);
    assert_eq!(report::summary(&owner.world.state).volumes.len(), 4);
    owner.run("dismiss --namespace shop");
    owner.months_pass();
    assert_eq!(both.each_ref().map(|it| owner.copies_of(DATA, it)), [0, 2]);
}

#[test]
fn restored_datastore_revives_neither_a_deadline_nor_an_order_for_later_generations() {
    for deadline in [Some(1), Some(0), None] {
        let mut owner = cluster();
        owner.copied();
        owner.world.exclude(DATA, true);
        let name = owner.world.volume(DATA).name.clone();
        if deadline.is_none() {
            owner.world.is_disk_unplugged = true;
            owner.run("forget shop/data");
            owner.world.is_disk_unplugged = false;
        }
        owner.world.state.records.get_mut(&name).unwrap().0.expires_at = deadline;
        owner.datastore_backup = (owner.world.state.clone(), owner.world.objects.clone());
        owner.world.exclude(DATA, false);
        owner.months_pass();
        let last = owner.copied();
        owner.restore_datastore();
        owner.world.upkeep();
        owner.months_pass();
        assert_eq!(owner.copies_of(DATA, &last), 2);
        assert_eq!(owner.world.state.record(&name).expires_at, deadline);
    }
}

#[test]
fn adopted_repository_of_an_excluded_volume_is_deleted_only_by_its_name() {
    let mut owner = cluster();
    let both = [owner.copied(), owner.copied()];
    owner.world.cards = Default::default();
    owner.world.state.records.clear();
    owner.world.state.surveys.clear();
    owner.world.exclude(DATA, true);
    owner.months_pass();
    owner.run("forget --all");
    assert_eq!(both.each_ref().map(|it| owner.copies_of(DATA, it)), [1, 1]);
    owner.run("forget shop/data");
    assert_eq!(owner.copies_of(DATA, &both[1]), 0);
}

#[test]
fn name_of_a_claim_spares_the_adopted_copies_of_another_clusters_volume() {
    let mut owner = cluster();
    let (data, theirs) = (owner.copied(), owner.world.volume(DATA).name.clone());
    owner.reinstall("shop", 0);
    owner.world.cards.iter_mut().for_each(|card| card.repositories.clear());
    owner.world.state.records.clear();
    owner.world.state.surveys.clear();
    owner.months_pass();
    owner.run("forget shop/data");
    assert_eq!(owner.copies_of(DATA, &data), 1);
    owner.run(&format!("forget {theirs}"));
    assert_eq!(owner.copies_of(DATA, &data), 0);
}

#[test]
fn board_that_was_off_deletes_what_was_forgotten_when_it_returns() {
    let mut owner = cluster();
    owner.copied();
    owner.run("restore shop/data --restart");
    owner.world.state.boards[0].is_up = false;
    (0..2).for_each(|_| owner.run("forget --all"));
    assert_eq!(owner.world.cards[0].directories.len(), 4);
    owner.world.boot(0);
    owner.copied();
    assert_eq!((owner.world.cards[0].directories.len(), owner.old_bytes()), (2, None));
}

#[test]
fn apps_of_a_namespace_stay_stopped_after_a_failure_until_a_printed_command_starts_them() {
    for step in 0..2 {
        let mut owner = cluster();
        owner.copied();
        let files = owner.writes("home/files").unwrap();
        owner.reinstall("home", 1);
        owner.world.unrestorable = Some("home/files");
        let failure = terminal::run(&mut owner.world, "restore --namespace home --restart", None)
            .unwrap_err();
        assert!(failure.message.ends_with("notes, wiki"), "{failure}");
        let status = owner.status().remove(0);
        assert!(
            status.is(Kind::VolumeRestoreWaiting) && failure.fix.as_ref() == Some(&status.remedy)
        );
        assert_eq!(APPS.map(|app| owner.world.start(app).is_some()), [true, false, false]);
        owner.world.unrestorable = None;
        owner.run(first_command(status.remedy.lines().nth(step).unwrap()).unwrap());
        assert_eq!(APPS.map(|app| owner.world.start(app).is_some()), [true; 3]);
        assert_eq!(files.is_subset(&owner.writes("home/files").unwrap()), step == 0);
    }
}

#[test]
fn missing_directory_is_one_condition_since_its_discovery_and_offers_nothing_unread() {
    let mut owner = cluster();
    owner.copied();
    owner.world.cards[0] = Card::default();
    owner.world.are_apps_stopped = true;
    let found_at = owner.world.state.now + 6 * 3_600;
    owner.run_schedule(6, None);
    owner.world.state.now += 600;
    owner.world.state.boards.iter_mut().for_each(|board| board.member <<= 8);
    let report = report::report(&owner.world.state);
    let [only] = &report.conditions[..] else { panic!("{:?}", report.conditions) };
    assert!(report.is_unchecked && only.is(Kind::VolumeDirectoryMissing));
    assert!(!only.is_independent);
    for volume in &report.volumes {
        assert_eq!(volume.lacks_directory, volume.node == "pi-1", "{}", volume.claim);
    }
    assert!((found_at..found_at + 60).contains(&only.since));
    assert_eq!(only.remedy.matches('`').count(), 2, "{}", only.remedy);
    owner.run(first_command(&only.remedy).unwrap());
    assert_eq!(owner.status(), []);
}
