//! Tests of the decisions about an applied file and about edits by hand.

use super::*;
use crate::reconfigure::hand_edits;
use crate::rollout::{BoardState, RolloutReport};
use k3s_server_k3s::BoardRole;
use k3s_server_k3s::shared_settings::entries::BoardEntries;
use k3s_server_k3s::shared_settings::shared_values::{K3sStart, digests};
use k3s_server_settings::config::{EnvVariables, MergedSettings};

fn values(text: &str) -> SharedValues {
    let layer = config::read_unnamed_layer(text.as_bytes()).0;
    shared_values::of(
        &MergedSettings::merge(&[layer], &[], &EnvVariables::new()),
        BoardRole::Server,
    )
}

/// Returns servers that were started with these files, in a cluster with default flags.
fn cluster(files: &[&str]) -> ClusterSettings {
    let board = |(at, text): (usize, &&str)| {
        let files = digests(&values(text));
        let k3s =
            Some(K3sStart { given: files.clone(), written: files.clone(), ..K3sStart::default() });
        let settings = Some(BoardSettings {
            daemon: files.clone(),
            files,
            k3s,
            entries: Some(BoardEntries::default()),
            configures_k3s: true,
            ..BoardSettings::default()
        });
        let state = Some(BoardState { settings, k3s: K3sState::Ready, ..BoardState::default() });
        RolloutBoard { name: format!("pi-{}", at + 1), state, ..RolloutBoard::default() }
    };
    let view = RolloutView {
        boards: files.iter().enumerate().map(board).collect(),
        ..RolloutView::default()
    };
    ClusterSettings { view, ..ClusterSettings::default() }
}

fn first(cluster: &mut ClusterSettings) -> &mut Option<BoardSettings> {
    &mut cluster.view.boards[0].state.as_mut().unwrap().settings
}

fn set(cluster: &mut ClusterSettings, flag: &str, text: &str) {
    cluster.flags =
        critical_flags::change(&cluster.flags, flag, text, UNIX_EPOCH, "").unwrap().record;
}

#[test]
fn other_spelling_and_settings_of_one_board_are_no_change() {
    let cluster = cluster(&["tls-san: [a, b]\ndebug: true\nkubelet-arg: node-ip=10.0.0.1"]);
    let same = "tls-san: b,a\ndebug: yes\nflannel-backend: vxlan\nnode-label: a=b\ndata-dir: /x";
    assert!(cluster.preview(values(same)).unwrap().plan.is_none());
}

#[test]
fn k3s_restarts_only_where_it_runs_with_another_value() {
    let mut cluster = cluster(&["v: 1", "v: 1"]);
    first(&mut cluster).as_mut().unwrap().k3s = Some(K3sStart::default());
    let preview = cluster.preview(values("v: 1\nstatus-page: true")).unwrap();
    assert_eq!(
        (preview.daemon_restarts.len(), preview.k3s_restarts),
        (2, ["pi-1".to_owned()].into())
    );
}

#[test]
fn secrets_are_not_shown() {
    let file =
        "notify-url: hidden\nk3s-mirror: https://a:hidden@b\nkube-apiserver-arg: token=hidden";
    let lines = cluster(&[""]).preview(values(file)).unwrap().lines.0;
    assert!(lines.len() == 3 && !format!("{lines:?}").contains("hidden"));
}

#[test]
fn change_by_a_command_or_on_one_board_is_not_taken_back_silently() {
    let mut cluster = cluster(&["", "etcd-snapshot-retention: 30"]);
    set(&mut cluster, "disable", "traefik");
    cluster.address =
        AddressSetting { address: "10.0.0.9".parse().ok(), previous: "10.0.0.8".parse().ok() };
    let keys = cluster.preview(values("cluster-address: 10.0.0.8\ndebug: true")).unwrap().keys;
    let taken: Vec<_> = keys.iter().filter(|it| it.takes_back).map(|it| it.key.name).collect();
    assert_eq!(taken, ["cluster-address", "disable", "etcd-snapshot-retention"]);
    assert_eq!(cluster.preview(values("")).unwrap().kept, ["cluster-address"]);
}

#[test]
fn starting_server_and_k3s_with_its_own_configuration_are_refused() {
    let mut cluster = cluster(&["", ""]);
    first(&mut cluster).as_mut().unwrap().configures_k3s = false;
    assert!(cluster.preview(values("status-page: true")).is_ok());
    assert!(cluster.preview(values("disable: traefik")).err().unwrap().fix.contains("k3s adopt"));
    cluster.view.boards[0].state = Some(RolloutReport::of_starting_server().board);
    assert!(cluster.preview(values("")).err().unwrap().why.contains("pi-1 is starting"));
}

#[test]
fn edit_is_due_once_and_only_after_every_server_has_restarted_with_it() {
    const EDIT: &str = "disable: traefik";
    let due = |cluster: &ClusterSettings, tried: &SharedValues| {
        hand_edits::edits_to_apply(cluster, &values(EDIT), tried)
    };
    let (mut all, none) = (cluster(&[EDIT, EDIT]), SharedValues::new());
    let edits = due(&all, &none);
    assert_eq!(Vec::from_iter(edits.keys()), ["disable"]);
    assert!(due(&all, &edits).is_empty());
    assert!(due(&cluster(&[EDIT, "disable: coredns"]), &none).is_empty());
    let only_saved = first(&mut all).as_mut().unwrap();
    (only_saved.daemon, only_saved.k3s) = Default::default();
    assert!(due(&all, &none).is_empty());
    all.view.boards[0].state = None;
    assert!(due(&all, &none).is_empty());
}

#[test]
fn earlier_value_is_an_edit_only_after_an_edit_and_never_for_encryption() {
    let mut cluster = cluster(&["", ""]);
    set(&mut cluster, "disable", "traefik");
    set(&mut cluster, "secrets-encryption", "true");
    assert!(hand_edits::edits_to_apply(&cluster, &values(""), &SharedValues::new()).is_empty());
    let by_hand = values("disable: traefik\nsecrets-encryption: true");
    assert_eq!(
        Vec::from_iter(hand_edits::edits_to_apply(&cluster, &values(""), &by_hand).keys()),
        ["disable"]
    );
}
