//! The restores with which `undelete` fills the volumes that it has created again.

use super::world::{APPS, Writes};
use super::{Owner, terminal};
use crate::model::state::{ClaimFacts, Volume};
use crate::rules::restore::deleted::{self, MissingData};
use k3s_server_appliance::conditions::{Kind, Severity};
use k3s_server_k3s::objects::schema::Pod;
use k3s_server_k3s::objects::{self, Object as _, ObjectChange};

const CLAIMS: [&str; 2] = ["shop/data", "shop/log"];

/// Runs a command while no app writes.
fn run(owner: &mut Owner, line: &str) {
    owner.world.are_apps_stopped = true;
    terminal::run(&mut owner.world, line, None).unwrap();
}

/// Copies the shop's volumes and deletes its namespace. Returns the writes of its first claim.
fn delete_shop(owner: &mut Owner) -> Writes {
    owner.world.run_apps();
    run(owner, "backup");
    let copied = owner.writes(CLAIMS[0]).unwrap();

    let world = &mut owner.world;
    APPS.iter()
        .filter(|app| app.0.starts_with("shop"))
        .for_each(|app| world.delete(&Pod::key(app.0)));
    for claim in CLAIMS {
        let volume = world.volume(claim).clone();
        let board = world.running(&volume.node).unwrap();
        world.cards[board].directories.remove(&volume.path);
        world.delete(&volume.object.key);
    }
    copied
}

fn stored_volumes(owner: &Owner) -> [Volume; 2] {
    CLAIMS.map(|claim| owner.world.volume(claim).clone())
}

/// Creates the volumes again, checks that each is promised a copy, and returns the restore.
fn create_again(owner: &mut Owner, volumes: &[Volume]) -> String {
    for Volume { name, object, .. } in volumes {
        let moved = deleted::on_last_node(&owner.world.state, name, &object.value);
        let value = moved.unwrap_or_else(|| object.value.to_vec());

        let state = deleted::with_volume(&owner.world.state, name, &value).unwrap();
        let data = deleted::missing_data(&state, &state.volumes[name]);
        let is_copy = matches!(&data, Some(MissingData::Newest(it)) if it.generation().is_some());
        assert!(is_copy, "{data:?}");

        owner.world.apply(objects::unless_changed(object, ObjectChange::Write(value)));
    }
    format!("restore --only {},{}", volumes[0].name, volumes[1].name)
}

#[test]
fn volume_gets_its_newest_copy_on_its_last_node_and_a_second_run_changes_nothing() {
    let mut owner = Owner::new(1, None);
    let in_backup = stored_volumes(&owner);
    run(&mut owner, "restore shop/data --to pi-3 --restart");
    let copied = delete_shop(&mut owner);

    let restore = create_again(&mut owner, &in_backup);
    run(&mut owner, &restore);

    assert_eq!(owner.writes(CLAIMS[0]), Some(copied));
    assert_eq!(owner.world.volume(CLAIMS[0]).node, "pi-3");
    owner.world.run_apps();
    let later = owner.writes(CLAIMS[0]);
    run(&mut owner, &restore);
    assert_eq!(owner.writes(CLAIMS[0]), later);
}

#[test]
fn reserved_volume_that_awaits_its_restore_causes_a_warning_only_after_ten_minutes() {
    let mut owner = Owner::new(1, None);
    let in_backup = stored_volumes(&owner);
    delete_shop(&mut owner);
    create_again(&mut owner, &in_backup);
    owner.run_schedule(1, None);

    let state = &mut owner.world.state;
    for (age, expected) in [(599, Severity::Notice), (600, Severity::Warning)] {
        for Volume { name, .. } in &in_backup {
            let volume = state.volumes.get_mut(name).unwrap();
            volume.claim_uid.clear();
            volume.created_at = state.now - age;
        }
        let conditions = crate::rules::report::summary(state).conditions;
        let missing = conditions.iter().find(|it| it.is(Kind::VolumeDirectoryMissing));
        assert_eq!(missing.map(|it| it.severity), Some(expected), "{conditions:?}");
    }
}

#[test]
fn data_of_an_installation_after_the_backup_does_not_replace_that_of_the_backups_volume() {
    let mut owner = Owner::new(1, None);
    let in_backup = stored_volumes(&owner);
    let copied = delete_shop(&mut owner);
    owner.world.provision(&CLAIMS, 0);
    delete_shop(&mut owner);

    let restore = create_again(&mut owner, &in_backup);
    run(&mut owner, &restore);

    assert_eq!(owner.writes(CLAIMS[0]), Some(copied));
}

#[test]
fn volume_of_a_dead_board_comes_back_on_another_one() {
    let mut owner = Owner::new(1, None);
    let in_backup = stored_volumes(&owner);
    let copied = delete_shop(&mut owner);
    let node = &in_backup[0].node;
    let board = owner.world.running(node).unwrap();
    owner.world.state.boards[board].is_up = false;

    let restore = create_again(&mut owner, &in_backup);
    run(&mut owner, &format!("{restore} --from-node {node}"));

    assert_ne!(owner.world.volume(CLAIMS[0]).node, *node);
    assert_eq!(owner.writes(CLAIMS[0]), Some(copied));
}

/// Returns the commands in the fix of a command that fails.
fn printed_commands(owner: &mut Owner, line: &str) -> Vec<String> {
    let fix = terminal::run(&mut owner.world, line, None).unwrap_err().fix.unwrap();
    fix.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

#[test]
fn fix_for_a_deleted_app_names_undelete_and_not_the_command_that_has_failed() {
    let mut owner = Owner::new(1, None);
    let commands = printed_commands(&mut owner, "restore --namespace blog");
    assert_eq!(commands, ["k3s-server undelete blog", "k3s-server status"]);

    let volume = owner.world.volume(CLAIMS[0]).name.clone();
    delete_shop(&mut owner);
    let lost = ClaimFacts { is_bound: true, ..ClaimFacts::default() };
    owner.world.state.claims.insert(CLAIMS[0].to_owned(), lost);

    let commands = printed_commands(&mut owner, &format!("restore shop/data --from {volume}"));
    let delete = "kubectl delete pvc data --namespace shop";
    assert_eq!(commands, [delete, "k3s-server undelete shop", "k3s-server status"]);
}

#[test]
fn recreated_claims_get_the_data_of_the_named_volumes_however_old_they_are() {
    let mut owner = Owner::new(1, None);
    let earlier = stored_volumes(&owner).map(|volume| volume.name);
    let copied = delete_shop(&mut owner);
    owner.world.provision(&CLAIMS, 0);
    delete_shop(&mut owner);
    owner.world.provision(&CLAIMS, 0);
    owner.run_schedule(72, None);

    let present = stored_volumes(&owner).map(|volume| volume.name);
    let has_succeeded = |owner: &Owner| {
        deleted::has_succeeded(&owner.world.state, owner.world.volume(CLAIMS[0]), &earlier[0])
    };
    assert!(!has_succeeded(&owner));
    let sources = format!("{}={},{}={}", present[0], earlier[0], present[1], earlier[1]);
    let only = present.join(",");
    run(
        &mut owner,
        &format!("restore --namespace shop --only {only} --sources {sources} --restart"),
    );

    assert_eq!(owner.writes(CLAIMS[0]), Some(copied));
    assert!(has_succeeded(&owner));
}

#[test]
fn notice_on_a_recreated_claim_gives_old_data_only_with_the_recorded_secrets() {
    let mut owner = Owner::new(1, None);
    let earlier = stored_volumes(&owner).map(|volume| volume.name);
    delete_shop(&mut owner);
    owner.world.provision(&CLAIMS, 0);
    owner.run_schedule(1, None);
    owner.world.state.deletions.extend(earlier.map(|volume| (volume, 4_711)));

    let conditions = crate::rules::report::summary(&owner.world.state).conditions;
    assert!(!conditions.is_empty());
    for fix in conditions.iter().map(|condition| &condition.remedy) {
        assert!(fix.contains("`k3s-server undelete shop --deletion 4711 --replace`"), "{fix}");
        assert!(!fix.contains("volume restore"), "{fix}");
    }
}
