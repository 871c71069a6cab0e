//! The list of events: failures and maintenance that a cluster meets in a year.

mod boards;
mod card_credentials;
mod catching_up;
mod dead_leader;
mod drains;
mod false_alarms;
mod fire;
mod full_card;
mod harmful_settings;
mod health;
mod house;
mod jobs;
mod k3s_files;
mod large_lists;
mod last_copy;
mod leaks;
mod local_package;
mod memory;
mod network_updates;
mod notes;
mod one_file;
mod package_upgrade;
mod periodic_writes;
mod procedures;
mod roles;
mod rollouts;
mod settings;
mod stolen_card;
mod stopping;
mod undelete;
mod undelete_helm_chart;
mod volume_annotations;
mod volume_apps;
mod volume_budget;
mod volume_pauses;
mod volumes;
mod windows;

use crate::home::SERVERS;
use crate::scene::Scene;
use crate::system::huge_deletion;

pub struct Event {
    pub name: &'static str,
    pub what: &'static str,
    /// Whether the event can also run on stock K3s.
    pub on_stock: bool,
    /// Whether the event needs K3s' add-ons, and therefore `IMAGES`.
    pub needs_images: bool,
    /// The event itself. Every board must be on when it returns.
    pub happens: fn(&mut Scene<'_>),
}

const fn both(name: &'static str, what: &'static str, happens: fn(&mut Scene<'_>)) -> Event {
    Event { name, what, on_stock: true, needs_images: false, happens }
}

const fn ours(name: &'static str, what: &'static str, happens: fn(&mut Scene<'_>)) -> Event {
    Event { name, what, on_stock: false, needs_images: false, happens }
}

const fn with_addons(name: &'static str, what: &'static str, happens: fn(&mut Scene<'_>)) -> Event {
    Event { needs_images: true, ..ours(name, what, happens) }
}

/// The events of `QUICK=1`: what every cluster meets, and the ways in which its data comes back.
pub const QUICK: [&str; 10] = [
    "upgrade-packages",
    "first-day",
    "dead-server",
    "power-cut",
    "drain",
    "apply",
    "token",
    "restore",
    "volume-dead-card",
    "fire",
];

/// All events, in the order of a full run.
pub const EVENTS: &[Event] = &[
    // These two come first, because an upgraded board repeats its test pod for 40 minutes.
    ours("first-day", "four new cards with one file", one_file::first_day),
    both("idle", "nothing, for 5 minutes", jobs::idle),
    ours(
        "upgrade",
        "`upgrade --k3s`; to a new minor version, with a server off",
        rollouts::upgrade,
    ),
    ours(
        "upgrade-packages",
        "`upgrade --deb` with a barred update, an edit by hand and a worker that is off",
        package_upgrade::upgrade_packages,
    ),
    both("slow-k3s", "a server's K3s takes 90 s to restart", boards::slow_k3s),
    both("worker-k3s-away", "the worker's K3s is away for 43 s", boards::worker_k3s_away),
    both("reboot", "`systemctl reboot`, back after 55 s", boards::reboot),
    ours("stopping", "`systemctl reboot` of a node with PostgreSQL", stopping::plain_reboot),
    ours("poweroff", "`poweroff`, and the next start", stopping::poweroff),
    ours("poweroff-dead", "`poweroff` while a server is dead", stopping::poweroff_with_dead_server),
    ours("leak", "a DaemonSet leaks memory on all boards", memory::leak),
    ours("kubelet-memory", "the operator sets the kubelet's memory flags", memory::own_settings),
    both("dead-server", "the server with the controllers dies", boards::dead_server),
    both("dead-server-of-worker", "the worker's server dies", boards::dead_server_of_worker),
    ours(
        "dead-leader",
        "the datastore's leader dies during 40 creations a second",
        dead_leader::dead_leader,
    ),
    both("dead-worker", "the worker dies", boards::dead_worker),
    ours("out-of-service", "releasing the pods that wait for a board", boards::out_of_service),
    both("switch-off", "the switch is off for 60 s", house::switch_off),
    ours("second-network", "the switch is off for 30 s, beside a Wi-Fi", house::second_network),
    both("power-cut", "no power; boards return after 0, 30 and 120 s", house::power_cut),
    ours("new-addresses", "no power; all get new addresses", house::new_addresses),
    ours(
        "recreate",
        "a cable is out for 21 s; apps must not run twice",
        false_alarms::single_writers,
    ),
    ours("firewall", "a server's port 2380 is blocked", false_alarms::firewalled_peer_port),
    ours(
        "worker-address",
        "the running worker changes its address",
        false_alarms::worker_changes_address,
    ),
    both("flapping", "a cable is out for 5 s, again and again", false_alarms::flapping_cable),
    both("frozen", "a board's processes are frozen for 20 s", false_alarms::frozen_board),
    ours("unreadable-nodes", "the API servers store JSON", false_alarms::unreadable_nodes),
    ours("stuck-pods", "pods do not start, each for another reason", health::stuck_pods),
    ours("read-only", "the worker's logs become read-only", health::read_only_disk),
    ours("damaged-containerd", "`k3s repair` of containerd", health::damaged_containerd),
    ours("damaged-checkpoint", "`k3s repair` of the kubelet", health::damaged_checkpoint),
    ours("damaged-files", "empty keys; `k3s repair` of K3s' programs", k3s_files::damaged_files),
    ours("lost-password", "the worker loses its node password", health::lost_password),
    ours("same-name", "a second board, then a new card, has the worker's name", health::same_name),
    ours("roles", "the worker changes its role twice, and is removed", roles::change_and_remove),
    ours("five-servers", "two of five servers lose power", house::five_servers),
    ours("budget", "`reboot` against an app's budget", drains::budget),
    ours("bare-budget", "`reboot` against the budget of a bare pod", drains::bare_pod_budget),
    ours(
        "last-replica",
        "`reboot` while a budget like Longhorn's is never lifted",
        drains::last_replica,
    ),
    ours("switchover", "`reboot` of a primary like CloudNativePG's", drains::switchover),
    ours("two-osds", "`reboot` of a node with two OSDs like Rook's", drains::two_osds),
    ours(
        "drain",
        "`reboot` of a cordoned server, and of a worker with a budget like Longhorn's",
        drains::drain,
    ),
    with_addons("local-path", "`reboot` of a node with a `local-path` volume", drains::local_path),
    ours(
        "absent-worker",
        "`upgrade` with a worker that is off, and then deleted",
        rollouts::absent_worker,
    ),
    ours("certificates", "K3s' certificates are renewed", rollouts::certificates),
    ours(
        "authorities",
        "`k3s renew-ca`, with a worker whose token pins the CA",
        rollouts::authorities,
    ),
    ours("future-certificates", "a clock was two years ahead", k3s_files::future_certificates),
    ours("token", "`token rotate`", rollouts::token),
    ours("k3s-procedures", "K3s' installer and rotations; no power; `restore`", procedures::of_k3s),
    ours("restore", "`restore`, with one server off", jobs::restore),
    ours(
        "dead-first-card",
        "the first server and the worker get new cards",
        one_file::dead_first_card,
    ),
    ours("new-card", "a new card, whose first start loses its power", jobs::new_card),
    ours("volume-pause", "a backup pauses an app; the agent stalls", volume_pauses::pause),
    ours("eviction", "backups on full cards; a pod fills the rest", full_card::eviction),
    ours(
        "volume-dead-card",
        "a card dies without any setting; `volume restore`",
        volumes::dead_card,
    ),
    ours(
        "volume-move",
        "the worker dies; `volume restore --to`; it returns",
        volumes::move_and_return,
    ),
    ours(
        "volume-annotations",
        "a hand-made volume is included; `volume password --change`",
        volume_annotations::include_and_change_password,
    ),
    ours(
        "volume-budget",
        "a camera fills its limit; its card fills up",
        volume_budget::share_the_limit,
    ),
    ours("volume-rollout", "`restart` during `volume restore`", volumes::rollout_during_restore),
    ours("volume-go-back", "`volume restore --at`; the card dies", volumes::go_back),
    ours(
        "volume-datastore",
        "a volume moves; `restore` to before that",
        volumes::datastore_restore,
    ),
    ours(
        "volume-other-board",
        "a volume's disk is put into another board",
        volumes::disk_in_another_board,
    ),
    ours("volume-unmounted", "`volume restore` without the volume's disk", volumes::unmounted_disk),
    ours("volume-adopt", "only a disk and its password are left", volumes::adopt),
    ours(
        "volume-member-remove",
        "`member remove`, and the move that it prints",
        volumes::member_remove,
    ),
    with_addons("volume-namespace", "a namespace is deleted, thrice", volume_apps::namespace),
    with_addons(
        "volume-two-claims",
        "`--at` for one of two claims; their board dies",
        volume_apps::two_claims,
    ),
    with_addons(
        "volume-interrupted",
        "a move loses its destination",
        volume_apps::interrupted_move,
    ),
    with_addons("volume-clone", "a new receiver; a cloned card", volume_apps::receiver_and_clone),
    with_addons("volume-recreated", "`restore` to before a claim", volume_apps::recreated),
    with_addons(
        "undelete",
        "a Helm release is deleted, thrice; `undelete`",
        undelete::undelete_app,
    ),
    with_addons(
        "undelete-chart",
        "a changed password; a new installation",
        undelete::undelete_changed_chart,
    ),
    with_addons(
        "helm-chart-deleted",
        "four HelmCharts are deleted; `undelete`",
        undelete_helm_chart::deleted_helm_charts,
    ),
    with_addons(
        "last-copy",
        "a writing app is deleted, also with power cuts",
        last_copy::deleted_while_writing,
    ),
    with_addons("last-copy-race", "50 unused claims are deleted", last_copy::deleted_without_pods),
    ours("apply", "`config apply` of a new `notify-url`", settings::notify_url),
    ours(
        "apply-generated",
        "settings from which K3s generates files",
        harmful_settings::generated_files,
    ),
    ours("apply-rejected", "`config apply` of a setting that stops K3s", settings::rejected),
    ours(
        "apply-resolv-conf",
        "`config apply` of a setting with which no pod starts",
        harmful_settings::resolv_conf,
    ),
    ours(
        "apply-agent-token",
        "`config apply` of an `agent-token`; a new worker",
        harmful_settings::agent_token,
    ),
    ours(
        "apply-kernel-defaults",
        "`config apply` of `protect-kernel-defaults`; the kernel's own values return",
        harmful_settings::protect_kernel_defaults,
    ),
    ours("lost-cards", "`token rotate --without`; a new cluster", leaks::lost_cards),
    ours("edit-by-hand", "`disable` is edited on every card", settings::by_hand),
    ours("token-interrupted", "`token rotate` gets no answer", settings::interrupted_rotation),
    ours(
        "restore-old-file",
        "`restore` with a file from before `flags set`",
        settings::restore_with_old_file,
    ),
    ours(
        "token-worker-off",
        "`token rotate` while the worker is off",
        catching_up::token_with_worker_off,
    ),
    ours(
        "old-file-new-card",
        "new cards get the file from before an apply",
        catching_up::new_cards_with_old_file,
    ),
    ours("fire", "all cards are lost; the file and the bucket are left", fire::fire),
    ours(
        "encryption-interrupted",
        "the encryption is cancelled when one server uses the key",
        catching_up::interrupted_encryption,
    ),
    ours("encryption", "`flags set secrets-encryption`, off and on", rollouts::encryption),
    with_addons(
        "network-updates",
        "`upgrade` with updates that break the pod network; the printed fix",
        network_updates::harmful_updates,
    ),
    with_addons(
        "network-reboots",
        "the same harms begin after a reboot; a corrected version",
        network_updates::harmful_reboots,
    ),
    with_addons(
        "default-deny",
        "`upgrade` under a default deny, and with the manual's policy",
        network_updates::default_deny,
    ),
    with_addons(
        "windows",
        "`auto-upgrade` with a good update, and one that breaks the runtime",
        windows::good_and_bad_update,
    ),
    ours(
        "stolen-card",
        "a server's card is stolen; all keys are replaced",
        stolen_card::stolen_card,
    ),
    ours("huge-deletion", "a Deployment that names 25,000 Secrets is deleted", |scene| {
        huge_deletion::run(&scene.lab.hosts[..SERVERS.len()]);
    }),
    // This event is the last, because its Secrets stay in the history until a compaction.
    ours("large-lists", "all API servers start with 420 MB of Secrets", large_lists::large_lists),
];
