//! Commands in the simulated cluster while one board runs a backup that never ends.

use super::scenarios::reinstalled;
use super::world::World;
use super::{Owner, first_command, terminal};
use crate::model::protocol::VolumeTask;
use crate::model::records::Reservation;
use crate::rules::activity::INTERRUPT;
use crate::rules::changes::HOLD_TIMEOUT;
use crate::rules::{report, schedule};
use k3s_server_appliance::conditions::Kind;

const PHOTOS: &str = "media/photos";
const RESTORE: &str = "restore shop/data --from shop/data --restart";

/// The commands that need a board, each with the index of that board. The shop is on the first.
const COMMANDS: [(&str, usize); 7] = [
    ("backup shop/data", 0),
    ("backup shop/data --force", 0),
    (RESTORE, 0),
    ("restore --namespace shop --restart", 0),
    ("restore shop/data --to pi-3 --restart", 0),
    ("restore shop/data --to pi-3 --restart", 2),
    ("restore --from-node pi-1 --to pi-3 --restart", 2),
];

/// Returns a cluster in which a board has been backing up [`PHOTOS`] for three hours.
fn with_busy_board(board: usize) -> World {
    let Owner { mut world, .. } = reinstalled();
    world.provision(&[PHOTOS], board);
    world.state.now += 600;
    world.survey();

    world.endless_backup = Some(PHOTOS);
    let job = world.next_job(board).unwrap();
    assert!(world.begins_endless_backup(board, &job));
    world.state.now += 3 * 3_600;
    world.log.clear();
    world
}

#[test]
fn command_that_only_waits_names_the_backup_and_stops_no_app() {
    for (line, board) in COMMANDS {
        let mut world = with_busy_board(board);

        let failure = terminal::run(&mut world, line, None).unwrap_err();

        assert!(failure.message.contains(PHOTOS), "{line}: {failure}");
        assert!(failure.fix.unwrap().contains(INTERRUPT), "{line}");
        assert_eq!(world.polls_with_hold, 0, "{line}");
        assert_eq!(world.state.survey_request.reservations, [], "{line}");
    }
}

#[test]
fn one_interruption_lets_a_command_go_first_and_the_backup_is_repeated_afterwards() {
    for (line, board) in COMMANDS {
        let mut world = with_busy_board(board);
        world.follows_advice = true;

        let result = terminal::run(&mut world, line, None);

        assert_eq!((result, world.interruptions), (Ok(()), 1), "{}", world.log.join("\n"));
        // The board that a volume has left renames its directory first.
        if let Some(job) = world.next_job(board).filter(|job| job.task == VolumeTask::Quarantine) {
            world.work(board, job, None);
        }
        assert_eq!(world.next_job(board).unwrap().claim, PHOTOS, "{line}");
    }
}

#[test]
fn command_also_goes_before_a_backup_that_another_command_has_requested() {
    for line in ["backup shop/data", RESTORE] {
        let mut world = with_busy_board(0);
        world.follows_advice = true;
        terminal::run_until(&mut world, &format!("backup {PHOTOS}"), |world| {
            world.interruptions == 1 && world.busy_board.is_some()
        });

        let result = terminal::run(&mut world, line, None);

        assert_eq!((result, world.interruptions), (Ok(()), 2), "{}", world.log.join("\n"));
        assert!(world.next_job(0).unwrap().request.is_some(), "{line}");
    }
}

#[test]
fn stopped_app_does_not_wait_for_a_board_that_has_no_part_in_its_restore() {
    let mut world = with_busy_board(1);

    terminal::run(&mut world, RESTORE, None).unwrap();

    assert!((1..10).contains(&world.polls_with_hold), "{}", world.log.join("\n"));
}

#[test]
fn removal_whose_drain_has_failed_keeps_no_board_reserved() {
    let mut world = with_busy_board(1);
    let volume = world.volume("shop/data").name.clone();
    terminal::run(&mut world, &format!("prepare-last-copy {volume}"), None).unwrap();
    assert_eq!(world.state.survey_request.reservations.len(), 1);

    terminal::run(&mut world, &format!("cancel-last-copy {volume}"), None).unwrap();

    assert_eq!(world.state.survey_request.reservations, []);
}

#[test]
fn overdue_backup_names_the_job_that_delays_it_and_its_fix_ends_it() {
    let mut world = with_busy_board(0);
    world.state.now += 6 * 3_600;
    world.follows_advice = true;
    let shop = [&world.volume("shop/data").name, &world.volume("shop/log").name].map(String::clone);
    let overdue = |world: &World| {
        let mut state = world.view();
        state.volumes.retain(|name, volume| shop.contains(name) || volume.claim == PHOTOS);
        let mut conditions = report::report(&state).conditions.into_iter();
        conditions.find(|condition| condition.id == Kind::VolumeBackupOverdue.id()).unwrap()
    };

    let condition = overdue(&world);
    assert!(condition.sentence.contains(PHOTOS), "{}", condition.sentence);
    assert!(condition.remedy.contains(INTERRUPT), "{}", condition.remedy);

    terminal::run(&mut world, first_command(&condition.remedy).unwrap(), None).unwrap();
    assert!(!overdue(&world).sentence.contains("shop/"));
}

#[test]
fn reservation_of_an_interrupted_command_lapses() {
    let mut world = with_busy_board(0);
    terminal::run_until(&mut world, RESTORE, |world| {
        world.log.iter().any(|line| line.contains(INTERRUPT))
    });
    world.busy_board = None;
    assert!(!schedule::nodes_with_jobs(&world.state).contains(&"pi-1"));

    world.state.now += HOLD_TIMEOUT.cast_signed();

    assert_eq!(world.next_job(0).unwrap().claim, PHOTOS);
}

#[test]
fn second_restore_on_a_board_stops_its_app_only_after_the_first_has_ended() {
    let Owner { mut world, .. } = reinstalled();
    let lapses_at = world.state.now + 300;
    world.state.survey_request.reservations.push(Reservation {
        nodes: ["pi-1".to_owned()].into(),
        has_priority: true,
        renewed_at: world.state.now,
        seconds: 300,
        ..Reservation::default()
    });

    terminal::run(&mut world, RESTORE, None).unwrap();

    assert!(world.state.now > lapses_at && world.polls_with_hold < 10, "{}", world.log.join("\n"));
}
