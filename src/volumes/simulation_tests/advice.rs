//! Fixed sequences in which the owner follows the printed advice, and must lose no data by it.

use super::{Owner, first_command, terminal};
use crate::rules::{old_copies, report};
use k3s_server_appliance::conditions::{ConditionGroup, Kind};

/// Runs a command that must succeed, and returns its output.
fn run(owner: &mut Owner, line: &str) -> String {
    let start = owner.world.log.len();
    let result = terminal::run(&mut owner.world, line, None);
    let output = owner.world.log[start..].join("\n");
    assert_eq!(result, Ok(()), "{output}");
    output
}

fn has_directory_with_write(owner: &Owner, write: u32) -> bool {
    owner.world.cards[0].directories.values().any(|it| it.writes.contains(&write))
}

#[test]
fn forget_keeps_the_changes_that_a_move_left_behind_until_the_owner_gives_them_up() {
    let mut owner = Owner::new(1, None);
    owner.world.deletions.clear();
    (0..5).for_each(|_| owner.world.run_apps());
    let uncopied = *owner.writes("shop/data").unwrap().last().unwrap();
    owner.world.state.boards[0].is_up = false;
    run(&mut owner, "restore --from-node pi-1 --restart");
    owner.world.boot(0);
    owner.run_schedule(6, None);
    assert!(owner.status().iter().any(|it| it.is(Kind::VolumeDirectoryLeftBehind)));

    // An order for a board that is off would be carried out when it returns.
    for is_up in [true, false] {
        owner.world.state.boards[0].is_up = is_up;
        for line in ["forget --all", "forget shop/data"] {
            let output = run(&mut owner, line);
            assert!(output.contains("volume backup shop/data --force"), "{output}");
        }
    }
    owner.world.boot(0);
    owner.run_schedule(6, None);
    assert!(has_directory_with_write(&owner, uncopied));

    let output = run(&mut owner, "forget --all");
    for line in output.lines().filter_map(first_command) {
        run(&mut owner, line);
    }
    let output = run(&mut owner, "forget --all");
    assert!(output.contains("NO copy"), "{output}");
    assert!(!has_directory_with_write(&owner, uncopied));
}

#[test]
fn forget_marks_only_the_copies_that_undelete_needs() {
    let mut owner = Owner::new(1, None);
    run(&mut owner, "restore home/notes --restart");
    // Every app of the simulation needs its claims. A dismissal ends the remark on recreated ones.
    owner.reinstall("shop", 0);
    owner.run_schedule(1, None);
    run(&mut owner, "dismiss --namespace shop");

    let output = run(&mut owner, "forget --all");

    let is_marked =
        |claim| output.lines().any(|it| it.contains(claim) && it.contains("`undelete`"));
    assert!(output.contains("home/notes: the directory"), "{output}");
    assert!(is_marked("shop/data") && !is_marked("home/notes"), "{output}");
}

#[test]
fn copy_of_a_deleted_claim_without_a_successor_is_one_that_undelete_needs() {
    let mut owner = Owner::new(1, None);
    let key = owner.world.volume("shop/data").object.key.clone();
    owner.world.delete(&key);

    let state = owner.world.view();
    let copies = old_copies::freeable(&state);

    assert!(copies.iter().any(|copy| copy.is_last_of_deleted_claim(&state)), "{copies:?}");
}

#[test]
fn move_off_a_dead_board_names_the_claims_of_that_namespace_which_are_newer() {
    let mut owner = Owner::new(1, None);
    owner.world.provision(&["shop/photos"], 2);
    let output = run(&mut owner, "restore shop/data --to pi-2 --restart");
    assert!(!output.contains("NEWER"), "a move from a running board loses nothing: {output}");
    run(&mut owner, "restore shop/data --to pi-1 --restart");

    owner.world.state.boards[0].is_up = false;
    let output = run(&mut owner, "restore --from-node pi-1 --restart");

    let newer: Vec<_> = output.lines().filter(|line| line.contains("NEWER")).collect();
    let [line] = newer[..] else { panic!("{output}") };
    assert!(line.contains("of shop/photos may") && line.contains("shop/data"), "{line}");
}

#[test]
fn app_that_was_installed_three_times_on_two_boards_has_one_short_notice() {
    for has_recorded_secrets in [true, false] {
        let mut owner = Owner::new(1, None);
        for _ in 0..2 {
            owner.reinstall("shop", 0);
            owner.run_schedule(1, None);
        }
        run(&mut owner, "restore shop/log --to pi-3 --alone --restart");
        owner.run_schedule(1, None);
        let state = &mut owner.world.state;
        if has_recorded_secrets {
            state.deletions.extend(state.records.keys().cloned().zip(1..));
        }

        let conditions = report::report(state).conditions;

        assert_eq!(conditions.len(), 2, "JSON and metrics have one for each board");
        let groups = ConditionGroup::all(&conditions);
        let [group] = &groups[..] else { panic!("{conditions:#?}") };
        let fix = group.summary().remedy;
        assert_eq!(fix.lines().count(), if has_recorded_secrets { 2 } else { 3 }, "{fix}");

        if has_recorded_secrets {
            let (undeletion, dismissal) = fix.split_once('\n').unwrap();
            assert!(undeletion.contains("--replace`"), "{fix}");
            assert!(dismissal.contains("shop/data") && dismissal.contains("shop/log"), "{fix}");
            run(&mut owner, first_command(dismissal).unwrap());
            assert_eq!(owner.status(), []);
        }
    }
}
