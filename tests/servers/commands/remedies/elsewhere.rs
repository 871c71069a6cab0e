//! Remedies that need more than a server or two: which test follows them, or why none can.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use super::source::Remedy;

/// Words of the remedy that the test looks for, the file, and the test.
type Followed = (&'static str, &'static str, &'static str);

const BY_OTHER_TESTS: &[Followed] = &[
    (
        "bring a unit back with `systemctl unmask`",
        "tests/servers/system/faults.rs",
        "masked_unit_is_told_until_its_remedy_is_followed",
    ),
    (
        "run it on a spare board",
        "tests/servers/cluster/restore/owners_word.rs",
        "trial_is_a_cluster_of_its_own_on_a_spare_board",
    ),
    (
        "let that restore finish",
        "tests/servers/cluster/restore/owners_word.rs",
        "second_restore_at_the_same_time_is_refused",
    ),
    (
        " on, where",
        "tests/servers/cluster/restore/owners_word.rs",
        "restore_is_taken_back_from_what_any_server_has_set_aside",
    ),
    (
        "nothing, if you have",
        "tests/servers/cluster/restore/owners_word.rs",
        "restore_is_taken_back_from_what_any_server_has_set_aside",
    ),
    (
        "correct what `k3s-server check` names",
        "tests/servers/cluster/conditions.rs",
        "setting_that_cannot_be_read_is_a_condition_until_it_is_corrected",
    ),
    (
        "remove it the way it came",
        "tests/servers/system/k3s_install.rs",
        "k3s_gets_the_proxy_of_its_installation_and_goes_without_the_volumes",
    ),
    (
        "keep one unit of K3s: run",
        "tests/servers/system/k3s_elsewhere.rs",
        "unit_of_another_name_is_the_one_that_is_started_watched_and_restarted_without_dbus",
    ),
    (
        "run `systemctl disable --now k3s-server && mv ",
        "tests/servers/system/k3s_elsewhere.rs",
        "unit_of_k3s_with_our_name_gets_another_one_by_the_printed_line",
    ),
    (
        "check its power and its cable",
        "tests/servers/system/rollouts.rs",
        "worker_that_is_away_is_told_and_holds_a_rollout_until_it_is_forgotten",
    ),
    (
        "check the power and the cable of",
        "tests/servers/cluster/conditions.rs",
        "every_server_shows_a_lost_board_and_a_lost_quorum_everywhere",
    ),
    (
        "remove the cause that is named",
        "tests/servers/cluster/conditions.rs",
        "hostile_error_text_stays_text_and_the_page_writes_nothing",
    ),
    (
        "write `notify-url: https",
        "tests/servers/cluster/messages.rs",
        "test_message_is_delivered_or_the_command_says_why_not",
    ),
    (
        "compare the URL with the one",
        "tests/servers/cluster/messages.rs",
        "test_message_is_delivered_or_the_command_says_why_not",
    ),
    (
        "write the same `notify-url` into /etc/k3s/config.yaml on every server",
        "tests/servers/cluster/messages.rs",
        "only_server_that_comes_back_after_a_power_cut_tells_that_it_has_no_quorum",
    ),
    (
        "run `k3s-server notify test`, which says",
        "tests/servers/cluster/messages.rs",
        "each_begin_and_end_is_told_once_by_the_servers_that_are_left",
    ),
    (
        "write the backup's values, then run the restore again",
        "tests/servers/cluster/restore.rs",
        "backup_with_other_settings_comes_back_once_its_values_are_written",
    ),
    (
        "repair that board, where `journalctl -u k3s-server-turn` has",
        "tests/servers/system/rollouts.rs",
        "k3s_restarts_on_one_board_after_the_other_and_one_that_never_gets_ready_stops_that",
    ),
    (
        "wait for its end with `k3s-server rollout status",
        "tests/servers/system/rollouts.rs",
        "k3s_restarts_on_one_board_after_the_other_and_one_that_never_gets_ready_stops_that",
    ),
    (
        "write another text into the file",
        "tests/servers/cluster/restore.rs",
        "new_token_that_is_too_short_is_refused_with_what_to_do",
    ),
    (
        "decide whose data counts, and run `k3s-server yield`",
        "tests/servers/cluster/owners.rs",
        "reset_is_refused_beside_a_healthy_majority_and_two_sides_name_each_other",
    ),
    (
        "nothing has to be done while a majority of the other servers runs",
        "tests/servers/cluster/identity.rs",
        "old_image_put_back_is_set_aside_and_nothing_is_lost",
    ),
    (
        "upgrade the server with the older release; to upgrade a cluster",
        "tests/servers/cluster/upgrade.rs",
        "release_with_no_version_in_common_is_refused_by_name_on_both_sides",
    ),
    (
        "run this once as root on every other board, workers too",
        "tests/servers/system/upgrading/packages.rs",
        "file_reaches_only_boards_where_root_has_trusted_the_key",
    ),
    (
        "`k3s-server upgrade trust` on the server that has the file prints",
        "tests/servers/system/upgrading/packages.rs",
        "file_reaches_only_boards_where_root_has_trusted_the_key",
    ),
    (
        "upgrade one server at a time",
        "tests/servers/cluster/upgrade.rs",
        "release_with_no_version_in_common_is_refused_by_name_on_both_sides",
    ),
    (
        "it joins again by itself under a new id",
        "tests/servers/cluster/healing.rs",
        "learner_that_was_given_up_comes_back_by_itself_and_one_that_was_removed_does_not",
    ),
    (
        "alone, restore the last backup; replace the card if it happens again",
        "tests/servers/cluster/healing.rs",
        "damage_that_a_check_of_the_card_finds_is_healed_by_the_others_once",
    ),
    (
        "free space on the file system that holds",
        "tests/abuse/full_disk.rs",
        "a_card_without_a_single_free_block_loses_nothing",
    ),
    (
        "nothing has to be done now; a card that lost a bit will lose more",
        "tests/abuse/directory.rs",
        "damage_that_the_state_covers_is_mended_and_said",
    ),
    (
        "program for this processor to this board, and name it with --file",
        "tests/servers/system/k3s_install.rs",
        "download_is_installed_only_whole_and_with_its_checksum",
    ),
    (
        "run the line without it",
        "tests/servers/system/one_line.rs",
        "line_that_cannot_work_changes_nothing",
    ),
    (
        "put K3s in place with",
        "tests/servers/system/one_line.rs",
        "board_with_other_plans_is_left_alone",
    ),
    (
        "remove them and run the line again",
        "tests/servers/system/one_line.rs",
        "board_with_other_plans_is_left_alone",
    ),
    (
        "move its settings to this line",
        "tests/servers/system/one_line.rs",
        "board_with_other_plans_is_left_alone",
    ),
    (
        "install the packages alone",
        "tests/servers/system/one_line.rs",
        "beside_a_k3s_that_runs_it_names_the_import",
    ),
    (
        "run this as root: sudo k3s-server k3s install",
        "tests/servers/system/k3s_install.rs",
        "one_command_starts_k3s_and_replaces_only_its_own_program_unasked",
    ),
    (
        "with a free address in the network that the servers share",
        "tests/servers/system/address.rs",
        "one_command_sets_changes_and_removes_the_address_but_takes_no_other_devices",
    ),
    (
        "give that device another address",
        "tests/servers/system/address.rs",
        "one_command_sets_changes_and_removes_the_address_but_takes_no_other_devices",
    ),
    (
        "systemctl start k3s-server-cluster-address.socket",
        "tests/servers/system/address.rs",
        "one_command_sets_changes_and_removes_the_address_but_takes_no_other_devices",
    ),
    (
        "remove `cluster-address` from the file, or run",
        "tests/servers/system/address.rs",
        "one_command_sets_changes_and_removes_the_address_but_takes_no_other_devices",
    ),
    (
        "add --replace to overwrite it",
        "tests/servers/system/k3s_install.rs",
        "one_command_starts_k3s_and_replaces_only_its_own_program_unasked",
    ),
    (
        "or add --replace to do it anyway",
        "tests/servers/system/k3s_install.rs",
        "one_command_starts_k3s_and_replaces_only_its_own_program_unasked",
    ),
    (
        "` names, and run this again",
        "tests/servers/system/k3s_install.rs",
        "one_command_starts_k3s_and_replaces_only_its_own_program_unasked",
    ),
    (
        "none on this board; `k3s-server k3s install`",
        "tests/servers/system/k3s_install.rs",
        "one_command_starts_k3s_and_replaces_only_its_own_program_unasked",
    ),
    (
        "upgrade K3s to 1.23.2 or later",
        "tests/abuse/http2.rs",
        "old_client_that_names_the_server_wrongly_is_told_of_with_the_version_that_helps",
    ),
    (
        "names a file of the wrong owner",
        "tests/servers/system/remedies.rs",
        "what_root_has_left_behind_is_put_right_by_the_printed_commands",
    ),
    (
        "read the reason above; systemd starts the service again",
        "tests/servers/system/remedies.rs",
        "what_root_has_left_behind_is_put_right_by_the_printed_commands",
    ),
    (
        "a place outside of /var/lib/k3s-server needs `ReadWritePaths=` in the unit",
        "tests/servers/system/remedies.rs",
        "what_root_has_left_behind_is_put_right_by_the_printed_commands",
    ),
    (
        "remove `server` from the configuration file, run ",
        "tests/servers/system/remedies.rs",
        "what_root_has_left_behind_is_put_right_by_the_printed_commands",
    ),
    (
        "answer `y` on a terminal; in a script",
        "tests/servers/commands/member.rs",
        "last_voter_is_not_removed_and_the_numbers_say_why",
    ),
    (
        "{path} && chmod {mode} {path}",
        "tests/servers/commands/check.rs",
        "what_the_account_of_the_server_cannot_read_is_found_and_the_remedy_helps",
    ),
    (
        "look in `k3s-server member list` for a server that you do not know",
        "tests/servers/system/remedies.rs",
        "what_root_has_left_behind_is_put_right_by_the_printed_commands",
    ),
    (
        "chgrp k3s-server ",
        "tests/servers/system/remedies.rs",
        "what_root_has_left_behind_is_put_right_by_the_printed_commands",
    ),
    (
        "install -m 640 -g ",
        "tests/servers/system/remedies.rs",
        "what_root_has_left_behind_is_put_right_by_the_printed_commands",
    ),
    (
        "chown -R ",
        "tests/servers/system/remedies.rs",
        "what_root_has_left_behind_is_put_right_by_the_printed_commands",
    ),
    (
        "systemctl restart k3s,",
        "tests/servers/system/k3s.rs",
        "a_flag_of_the_cluster_reaches_a_k3s_whose_file_has_the_old_one",
    ),
    (
        "correct etcd-s3-access-key and etcd-s3-secret-key",
        "tests/servers/cluster/outside.rs",
        "trouble_with_s3_is_named_and_the_backup_on_the_card_stays",
    ),
    (
        "owns and can reach",
        "tests/servers/cluster/backups.rs",
        "a_directory_that_the_server_may_not_enter_is_named_by_check",
    ),
    (
        "create the bucket, or correct etcd-s3-bucket",
        "tests/servers/cluster/outside.rs",
        "trouble_with_s3_is_named_and_the_backup_on_the_card_stays",
    ),
    (
        "run this as root, on a server where K3s has started",
        "tests/servers/system/k3s_remedies.rs",
        "k3s_of_an_owner_comes_onto_the_datastore_and_back_by_the_printed_steps",
    ),
    (
        "start the datastore first: ",
        "tests/servers/system/k3s_remedies.rs",
        "k3s_of_an_owner_comes_onto_the_datastore_and_back_by_the_printed_steps",
    ),
    (
        "remove the flag there, then run `systemctl daemon-reload` and this again",
        "tests/servers/system/k3s_remedies.rs",
        "k3s_of_an_owner_comes_onto_the_datastore_and_back_by_the_printed_steps",
    ),
    (
        "make them equal, or remove the key from one of them",
        "tests/servers/system/k3s_remedies.rs",
        "k3s_of_an_owner_comes_onto_the_datastore_and_back_by_the_printed_steps",
    ),
    (
        "now, on this board: ",
        "tests/servers/system/k3s_remedies.rs",
        "k3s_of_an_owner_comes_onto_the_datastore_and_back_by_the_printed_steps",
    ),
    (
        "Write that token into ",
        "tests/servers/system/k3s_remedies.rs",
        "k3s_reads_its_data_again_with_the_token_that_it_is_said_to_need",
    ),
    (
        "correct that file, then start again",
        "tests/servers/system/k3s_remedies.rs",
        "k3s_in_another_place_with_other_networks_is_imported_by_the_printed_lines",
    ),
    (
        "move that file to /etc/rancher/k3s/config.yaml",
        "tests/servers/system/k3s_remedies.rs",
        "k3s_in_another_place_with_other_networks_is_imported_by_the_printed_lines",
    ),
    (
        "name K3s' directory in `data-dir`",
        "tests/servers/system/k3s_remedies.rs",
        "k3s_in_another_place_with_other_networks_is_imported_by_the_printed_lines",
    ),
    (
        "set `data-dir: ",
        "tests/servers/system/k3s_remedies.rs",
        "k3s_in_another_place_with_other_networks_is_imported_by_the_printed_lines",
    ),
    (
        "into /etc/k3s/config.yaml, then start again",
        "tests/servers/system/k3s_remedies.rs",
        "k3s_in_another_place_with_other_networks_is_imported_by_the_printed_lines",
    ),
    (
        "make room, or set `db-dir` to a larger card",
        "tests/servers/system/k3s_remedies.rs",
        "k3s_in_another_place_with_other_networks_is_imported_by_the_printed_lines",
    ),
    (
        "run this as root, on a server where k3s-server and K3s are running",
        "tests/servers/system/real_k3s.rs",
        "three_hosts_run_a_real_k3s_through_a_crash_of_the_leader_and_a_new_token",
    ),
    (
        "`k3s-server token --show` prints it in some seconds",
        "tests/servers/system/real_k3s.rs",
        "three_hosts_run_a_real_k3s_through_a_crash_of_the_leader_and_a_new_token",
    ),
];

/// The beginning of the remedy, and what it needs that no test has.
const BY_NOBODY: &[(&str, &str)] = &[
    (
        "`journalctl -u k3s-server -b` has the details",
        "an image with two slots and an update that fails",
    ),
    (
        "large packets are lost: compare the MTU",
        "a link with a small MTU: tests/servers/cluster/broken_links.rs",
    ),
    (
        "let TCP port 2380 through the firewall of each server",
        "a firewall: tests/servers/cluster/broken_links.rs",
    ),
    (
        "let TCP port 2380 through the firewall of each server, and",
        "a firewall: tests/servers/cluster/broken_links.rs",
    ),
    (
        "correct `flannel-iface`, or bring",
        "an interface that comes late: tests/servers/cluster/broken_links.rs",
    ),
    ("write `node-ip: {first}`, or the other one", "an interface with two IPv4 addresses"),
    ("; correct etcd-s3-region", "storage with regions"),
    ("; check etcd-s3-endpoint, and that", "storage that answers plain HTTP on its TLS port"),
    ("; let this key list, read, write and delete", "storage whose keys have rights"),
    ("; correct the clock of this host", "a host whose clock is wrong"),
    ("a pause now and then is normal", "a card that pauses"),
    ("look for `mmc` errors in `journalctl -k` on this node", "a card that pauses"),
    ("look for `mmc` errors in `journalctl -k`; if the journal", "a card too slow for the journal"),
    (
        "systemd restarts the service if this lasts",
        "a loop that hangs: tests/servers/system/watchdog.rs sees it start again",
    ),
    ("check `journalctl -k -g mmc`; if the card reports", "a card that refuses an fsync"),
    ("nothing was lost; if it repeats, check the power supply", "a card that reads wrong once"),
    ("reboot: {} switches it on", "a board, and a reboot"),
    ("reboot if the kernel was upgraded", "a board, and a reboot"),
    ("remove `cgroup_disable` and", "a board, and a reboot"),
    ("install k3s-server-board, which keeps", "a board with pods, and a reboot"),
    ("use the board's official power supply", "a weak supply"),
    ("add a heat sink or a fan", "a hot board"),
    ("give that board a heat sink", "a hot board"),
    ("look for a pod that writes much", "a slow card"),
    ("free space on that card: `k3s-server aside", "a K3s with images"),
    ("free space on the full cards; for a quota", "nothing: the journal's remedy says the same"),
    ("make a backup with `k3s-server etcd-snapshot save`, then", "a worn card"),
    ("run `journalctl -u 'k3s*' -e` on that board", "a K3s that fails"),
    (
        "; if it is gone for good, run `k3s-server member remove",
        "nothing: tests/servers/cluster/membership.rs removes members",
    ),
    ("`kubectl describe node {node}` shows why", "a real kubelet that fails"),
    (
        "install the package k3s-server-board, and run",
        "a real card: tests/image/card.rs imitates one",
    ),
    ("not reached, or of an older release", "a side with a server that is off"),
    (
        "nothing, unless writes are missing",
        "nothing: tests/servers/cluster/owners.rs reads the list",
    ),
    ("to follow only with room for", "a follower with a full card"),
    ("waiting for room: the cluster's data needs", "a follower with a full card"),
    (
        "{error}; `k3s-server rollout cancel` replaces it",
        "nothing: tests/servers/cluster/faults.rs runs it",
    ),
    ("{error}; `k3s-server rollout resume --ignore-budgets`", "a budget: tests/k3s has one"),
    ("use a board with 2 GB for a server", "a board of 1 GB"),
    ("run `apt full-upgrade` on that board", "an update that removes a package"),
    ("run `systemctl start k3s-server-turn.path", "a unit that was disabled"),
    ("remove `bind-address` from the configuration", "a K3s that binds one address"),
    (
        "remove a cause that is named; else run",
        "systemd: tests/servers/cluster/faults.rs starts it again",
    ),
    (
        "remove what it waits for, or run",
        "ten minutes: tests/servers/system/rollouts.rs resumes and cancels",
    ),
    ("wait for its start; if this lasts, upgrade", "a server of 0.1.0"),
    ("start the other servers; if they are lost for good", "five minutes without a leader"),
    (
        "bring that board back. If it is off and stays off",
        "pods: tests/k3s takes a Node out of service",
    ),
    ("run `k3s-server restart`: K3s renews", "a K3s that has run for most of a year"),
    ("`journalctl -u k3s-server` on the servers shows why", "servers that hear nothing"),
    ("replace them with `k3s certificate rotate-ca`", "a K3s of ten years"),
    ("let that board reach a time server", "a time server"),
    ("give the other servers room for it", "an hour without a copy"),
    ("set `etcd-s3`, or `etcd-snapshot-dir` to", "an hour without a copy"),
    ("repeat the test while the board is idle", "a slow card"),
    ("read them with `journalctl -k", "a kernel that logs disk errors"),
    ("run `timedatectl set-ntp true`", "a time server"),
    ("run `k3s-server check` as root", "nothing: it prints the remedies that are followed"),
    ("replace it: another card", "a worn card"),
    ("nothing has to be done if the old card stays out", "two cards; a test's copies lie on one"),
    ("add ` cgroup_enable=memory` at the end", "a board, and a reboot"),
    ("add `cgroup_enable=memory` to the kernel's command line", "a board, and a reboot"),
    ("add {} to the options of", "a file system of the host, and a reboot"),
    ("the message names the file to edit and the line to write", "a board, and a reboot"),
    ("decide which of the two is the datastore", "a K3s with an etcd of its own"),
    ("run K3s alone on this server", "a K3s and another datastore"),
    (
        "check that a majority of the servers is running",
        "nothing: the journal has the longer one, which is followed",
    ),
    ("wait; if it lasts, look whether each server reaches", "an election that takes long"),
    ("wait; if it lasts, see `journalctl -u k3s-server`", "a server that admits no client yet"),
    ("wait until the first server is ready", "a second server in the first one's first second"),
    ("the cluster runs a newer release; install it", "a later release"),
    ("the data is untouched; install the release", "a later release"),
    ("install the release that the cluster runs, join", "a later release"),
    (
        "with other servers running, remove this node and join it again",
        "a record of flags that only one server has damaged",
    ),
    (
        "nothing was changed; `k3s-server wal verify` shows",
        "nothing: the others fill such a server before it says that",
    ),
    (
        "set `server` to another server of the cluster, or use",
        "a name that leads back to the server itself",
    ),
    ("if that is meant to be, write `node-ip:", "a host with IPv6 only"),
    (
        "{}: node-ip is {absent}, and no network interface",
        "an interface that comes late: tests/servers/cluster/power.rs",
    ),
    ("copy the settings that shall apply here", "/etc/rancher, which is the host's"),
    ("choose a port above 1023", "a kernel that closes low ports"),
    ("the message above is the kernel's own", "a socket that the kernel refuses"),
    ("remove the option that turns TLS off", "nothing: the configuration is refused before"),
    ("look at {} and the card it is on", "a card that refuses to read"),
    (
        "write the token to {}, or set `token-file`",
        "four minutes: src/cluster/token/token_tests.rs has them in no time",
    ),
    (
        "check the clock with `timedatectl`; if it is right",
        "a certificate that has ended: tests/servers/security/clocks.rs",
    ),
    (
        "nothing has to be done if the network sets the time soon",
        "a clock in 1970: tests/servers/security/clocks.rs",
    ),
    ("this is a defect of k3s-server", "a defect"),
    ("this host's server is {}: {}", "a service of this host"),
    ("k3s-server has not started: see", "a service of this host"),
    ("look for a client that opens connections", "a fault of the client's own code"),
    ("nothing has to be done if this happened once, after", "a fault of the client's own code"),
    ("look for the reason on the server that leads", "hours without a backup"),
    (
        "the message names the cause; while the card is full",
        "a card that takes writes and no checkpoint",
    ),
    (
        "correct the listed lines, try `k3s-server check`",
        "the journal, where it stands beside the lines that are followed",
    ),
    (
        "the message names the address and, where it can be seen",
        "the journal, where it stands beside the one that is followed",
    ),
    ("the message names the file and what is wrong with it", "a server that runs for weeks"),
    (
        "K3s runs on this datastore and keeps its own token, which",
        "a K3s whose token is too short for the store: `token rotate` is followed elsewhere",
    ),
    ("install this release on that server by hand", "a server of a release without rollouts"),
    (
        "now, on each of the other servers, one after the other: systemctl restart k3s",
        "a real K3s beside a server of a release without rollouts",
    ),
    ("correct what the message names; the next window tries again", "a window of four hours"),
    ("name it with --host", "a board without an address"),
    ("check that the card is neither full nor read-only, and", "a card that refuses to read"),
    ("nothing was changed for K3s; check that the card", "a card that refuses to write"),
    ("nothing was changed; start again, and if it says the same", "a defect"),
    (
        "start again: the import goes on where it was",
        "a part that is killed: src/data/import/tests.rs cuts every step",
    ),
    (
        "start the unit again (`systemctl restart k3s-server`), or run",
        "a power cut during an import: src/data/import/tests.rs cuts every step",
    ),
    (
        "start the old K3s once more and save your manifests",
        "K3s 1.18, which has no datastore that later ones read",
    ),
];

/// Those that are accounted for. Both lists are held against the source.
pub fn followed(remedies: &[Remedy]) -> BTreeSet<usize> {
    let mut found = BTreeSet::new();
    for (words, file, test) in BY_OTHER_TESTS {
        let body = body(file, test);
        assert!(body.contains(words), "{file}: {test} does not look for {words:?}");
        let with = |remedy: &Remedy| remedy.text.contains(words);
        let at: Vec<usize> = (0..remedies.len()).filter(|at| with(&remedies[*at])).collect();
        assert_eq!(at.len(), 1, "{words:?} is not in one remedy");
        found.extend(at);
    }
    for (beginning, _why) in BY_NOBODY {
        let at = remedies.iter().position(|remedy| remedy.text.starts_with(beginning));
        let at = at.unwrap_or_else(|| panic!("no remedy begins with {beginning:?}"));
        assert!(found.insert(at), "{beginning:?} is followed");
    }
    found
}

/// A test's text, from its name to the next function.
fn body(file: &str, test: &str) -> String {
    let text = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(file)).unwrap();
    let (_, rest) = text
        .split_once(&format!("fn {test}("))
        .unwrap_or_else(|| panic!("{file} has no test {test}"));
    rest.split("\n}\n").next().unwrap_or_default().to_owned()
}
