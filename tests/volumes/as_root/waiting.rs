//! Commands that need a board while it runs the long backup of another volume, and the work that
//! rollouts wait for.

use std::fs;

use k3s_server::client::block_on;
use k3s_server::rollout;
use k3s_server::volumes::model::records::{RECORD_PREFIX, SURVEY_PREFIX};

use super::copies::add_pod;
use super::lab::{CLAIM, Lab, OWNER, POD_KEY, VOLUME, shell};
use crate::support::machine::until;
use crate::support::process::Process;

const PHOTOS: &str = "pvc-2";

/// Returns a cluster whose owner's agent has been in a scheduled backup for three hours, and that
/// agent. Such a backup is due again as soon as it is interrupted.
fn with_long_backup(servers: usize) -> (Lab, Process) {
    let mut lab = Lab::new(servers, "");
    lab.add_claim(PHOTOS, "photos");
    lab.enable(&[]);
    let key = format!("{RECORD_PREFIX}{PHOTOS}");

    let mut record = lab.state().record(PHOTOS).clone();
    record.repositories[0].is_outdated = true;
    lab.pause_after(Lab::RUNS_TO_BASE);
    lab.put(&key, &serde_json::to_vec(&record).unwrap());
    let agent = lab.paused_agent(OWNER);

    let state = lab.state();
    let mut survey = state.surveys["pi-2"].clone();
    survey.time -= 3 * 3_600;
    lab.put(&format!("{SURVEY_PREFIX}pi-2"), &serde_json::to_vec(&survey).unwrap());
    for name in [VOLUME, PHOTOS] {
        let mut record = state.record(name).clone();
        record.repositories[0].attempted_at -= 3 * 3_600;
        lab.put(&format!("{RECORD_PREFIX}{name}"), &serde_json::to_vec(&record).unwrap());
    }
    (lab, agent)
}

/// Waits until a command names the long backup, and returns the way to go first that it prints.
fn printed_way(command: &Process) -> String {
    until("the command says how to go first", || {
        let printed = command.printed();
        let way = printed.split('`').find(|text| text.starts_with("systemctl "))?;
        assert!(printed.contains("default/photos") && printed.contains("pi-2"), "{printed}");
        Some(way.to_owned())
    })
}

/// Does what systemd does for this command, if it names the agent's unit. [`Lab::work`] then starts
/// the agent again.
fn type_on_board(lab: &Lab, way: &str, agent: &mut Process) {
    let unit = way.strip_prefix("systemctl restart ").unwrap();
    let file = format!("{}/systemd/{unit}.service", env!("CARGO_MANIFEST_DIR"));
    assert!(fs::read_to_string(file).unwrap().contains("k3s-server volume agent"));
    agent.stop();
    lab.pause_after(0);
}

fn has_repeated_backup(lab: &Lab) -> bool {
    let state = lab.state();
    state.record(PHOTOS).repositories[0].attempted_at > state.now - 3_600
}

/// Returns the work that rollouts wait for, according to the servers' reports.
fn awaited_by_rollouts(lab: &Lab) -> Option<String> {
    block_on(rollout::command::view(&lab.datastore())).unwrap().unwrap().operator_work
}

#[test]
fn rollouts_wait_from_the_start_of_a_restore_until_its_end() {
    let mut lab = Lab::new(2, "");
    lab.enable(&[]);
    assert_eq!(awaited_by_rollouts(&lab), None);

    // No agent runs yet, so the command waits for the surveys, and has made no request.
    lab.pause_after(1);
    let command = lab.start(&["restore", CLAIM, "--at=1"]);
    until("rollouts wait for the command", || {
        awaited_by_rollouts(&lab).is_some_and(|work| work.contains("volume restore"))
    });

    let mut agent = lab.paused_agent(OWNER);
    until("rollouts wait for the request", || {
        awaited_by_rollouts(&lab).is_some_and(|work| work.contains(CLAIM))
    });

    lab.pause_after(0);
    assert!(agent.ended().success() && lab.finish(command).0);
    until("rollouts may go on", || awaited_by_rollouts(&lab).is_none());
}

#[test]
fn restore_stops_no_app_while_it_waits_and_goes_first_as_it_prints() {
    let (lab, mut agent) = with_long_backup(2);
    add_pod(&lab);
    shell(&lab.volume(OWNER), "echo spoiled >data");

    let command = lab.start(&["restore", CLAIM, "--restart"]);
    let way = printed_way(&command);
    assert!(!lab.state().volumes[VOLUME].is_held);

    type_on_board(&lab, &way, &mut agent);
    until("the volume is held", || {
        lab.work_everywhere();
        lab.state().volumes[VOLUME].is_held
    });
    assert!(!has_repeated_backup(&lab));
    lab.cluster.any().ctl(&["del", POD_KEY]);
    let (is_done, printed) = lab.finish(command);
    assert!(is_done, "{printed}");
    assert_eq!(shell(&lab.volume(OWNER), "cat data"), "1\n");

    until("the interrupted backup is repeated", || {
        lab.work_everywhere();
        lab.state().record(PHOTOS).generations().len() == 2
    });
}

#[test]
fn each_command_names_the_backup_and_a_removal_waits_before_it_drains() {
    let (lab, mut agent) = with_long_backup(3);
    for arguments in [&["backup", CLAIM][..], &["forget", "--all"]] {
        printed_way(&lab.start(arguments));
    }
    let password_change = lab.start(&["password", "--change"]);
    until("the change names the backup", || password_change.printed().contains("default/photos"));
    drop(password_change);

    let command = lab.start_any(&["member", "remove", "pi-2", "--yes"]);
    let way = printed_way(&command);
    assert!(lab.state().record(PHOTOS).request.is_none(), "the last copies follow the drain");

    type_on_board(&lab, &way, &mut agent);
    let (is_done, printed) = lab.finish(command);
    assert!(is_done, "{printed}");
}
