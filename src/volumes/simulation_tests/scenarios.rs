//! Fixed sequences in the simulated cluster, for commands that could discard an app's data.

use super::{Owner, first_command, terminal};
use crate::model::failure::Result;

const DATA: &str = "shop/data";

fn run(owner: &mut Owner, line: &str) -> Result<()> {
    terminal::run(&mut owner.world, line, None)
}

/// Returns a cluster whose shop had many rows, and was then installed again and copied.
pub fn reinstalled() -> Owner {
    let mut owner = Owner::new(1, None);
    (0..30).for_each(|_| owner.world.run_apps());
    owner.world.deletions.clear();
    owner.run_schedule(6, None);
    owner.reinstall("shop", 0);
    owner.run_schedule(1, None);
    owner
}

/// Runs a command, and returns whether it succeeded and whether the shop still has all its writes.
fn effect(owner: &mut Owner, line: &str) -> (bool, bool) {
    let before = owner.writes(DATA).unwrap();
    (run(owner, line).is_ok(), before.is_subset(&owner.writes(DATA).unwrap()))
}

#[test]
fn namespace_comes_back_days_later_but_spares_an_app_of_an_earlier_installation() {
    for has_later_claim in [false, true] {
        let mut owner = reinstalled();
        owner.run_schedule(72, None);
        if has_later_claim {
            owner.world.provision(&["shop/other"], 1);
        }
        let line = "restore --namespace shop --restart";
        assert_eq!(effect(&mut owner, line), (true, has_later_claim));
        owner.world.run_apps();
        assert_eq!(effect(&mut owner, line), (true, true));
    }
}

#[test]
fn restore_from_the_claim_typed_twice_keeps_the_writes_in_between() {
    let mut owner = reinstalled();
    let line = "restore shop/data --from shop/data --restart";
    assert_eq!(effect(&mut owner, line), (true, false));
    owner.world.run_apps();
    assert_eq!(effect(&mut owner, line), (false, true));
}

#[test]
fn number_that_a_recreated_claim_has_twice_names_neither_and_both_fixes_work() {
    for step in 0..2 {
        let mut owner = reinstalled();
        let fix = run(&mut owner, "restore shop/data --at 1 --restart").unwrap_err().fix.unwrap();
        let line = first_command(fix.lines().nth(step).unwrap()).unwrap();
        run(&mut owner, line).unwrap();
    }
}

#[test]
fn move_is_not_completed_while_the_old_board_cannot_confirm_that_its_data_is_unchanged() {
    let mut owner = Owner::new(1, None);
    owner.world.fails_before_verifying = true;

    let failure = run(&mut owner, "restore shop/data --to pi-3 --restart").unwrap_err();

    assert!(failure.fix.unwrap().contains("start pi-1"), "{}", failure.message);
    assert_eq!(owner.world.volume(DATA).node, "pi-1");
}
