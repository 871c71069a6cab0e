//! Lists the background tasks that run alongside a node. The operator sees a task's name in a
//! notification when the task fails or is stuck.
//!
//! A panic stops the server, unless its task is spawned as a feature. Storage, Raft, leases,
//! credentials and the exchange of reports are no features.

use std::sync::Arc;

use tokio::sync::watch;

use super::contained;
use super::context::ProcessContext;
use super::feature_process::{self, Supervisor};
use super::host::status_text;
use super::live::LiveNode;
use super::start::before_raft::CheckedNode;
use super::tasks::Tasks;
use super::upkeep::{certificates, contacts, failures, lost_peers, space};
use super::wiring::defragment;
use k3s_server_api::etcd::{self, Api, ApiSettings, Retention};
use k3s_server_appliance::boards::{self, K3sWatch};
use k3s_server_appliance::cluster_address::AddressController;
use k3s_server_appliance::conditions::{self, IoCheckInputs};
use k3s_server_appliance::reconfigure::ConfigWatcher;
use k3s_server_appliance::rollout::{BoardAgent, RolloutCoordinator};
use k3s_server_appliance::upgrade::{self, InstalledSoftware};
use k3s_server_appliance::workers::WorkerEndpoint;
use k3s_server_base::timings::Timings;
use k3s_server_cluster::identity::Identity;
use k3s_server_cluster::join::flags;
use k3s_server_cluster::start_check::ProbeClient;
use k3s_server_cluster::token::rotation;
use k3s_server_data::backup;
use k3s_server_data::data_dir::scrub::{self, Scrubber};
use k3s_server_data::essential_files::watch::FileWatch;
use k3s_server_data::recovery::instance_end::stopped;
use k3s_server_data::recovery::{copied_card, split_brain};
use k3s_server_k3s::node_sync;
use k3s_server_raft::Node;
use k3s_server_settings::config::{AutoCompaction, Config};

/// The components that the background tasks need.
pub(super) struct TaskInputs<'a> {
    pub(super) config: &'a Config,
    pub(super) context: &'a ProcessContext,
    pub(super) checked: &'a CheckedNode,
    pub(super) live: &'a LiveNode,
    pub(super) api: &'a Api,
    pub(super) settings: ApiSettings,
}

impl TaskInputs<'_> {
    /// Starts all background tasks. The scrub task reports the damage that it finds through
    /// `damaged`.
    pub(super) fn start(
        &self,
        scrubbing: &Arc<scrub::ScrubProgress>,
        damaged: watch::Sender<u64>,
        stopping: watch::Receiver<bool>,
    ) -> Tasks {
        let mut tasks = Tasks::new(self.context);
        #[cfg(feature = "testkit")]
        tasks.node.replace(self.node());
        self.start_peer_tasks(&mut tasks);
        self.start_cluster_tasks(&mut tasks);
        self.start_data_tasks(&mut tasks, scrubbing, damaged, stopping);
        self.start_reporting_tasks(&mut tasks, scrubbing);
        tasks
    }

    fn node(&self) -> Node {
        self.live.node.clone()
    }

    /// Starts the tasks that track the other servers and follow cluster-wide changes to flags,
    /// token and certificates.
    fn start_peer_tasks(&self, tasks: &mut Tasks) {
        let CheckedNode { dir, peers, password, peer_records, pki, transport, flags, .. } =
            self.checked;

        // Contact the peers so that the leader sends missed entries now, rather than at its next
        // retry.
        peers.greet();
        tasks.spawn(
            "contact reinstalled members",
            lost_peers::contact_lost_members(
                self.node(),
                peers.clone(),
                password.clone(),
                dir.path.clone(),
            ),
        );

        let Identity { cluster, node, .. } = dir.identity;
        let incarnation = peers.call_metadata().incarnation;
        let prober = ProbeClient { cluster, node, incarnation, transport: Arc::clone(transport) };
        tasks.spawn(
            "locate moved servers",
            lost_peers::find_lost(self.node(), peers.clone(), prober),
        );
        tasks.spawn(
            "save member addresses",
            contacts::keep(self.node(), Arc::clone(peer_records), dir.path.clone()),
        );

        tasks.spawn(
            "track critical flags",
            flags::follow(self.node(), (**flags).clone(), dir.path.clone()),
        );
        let token = rotation::Follower {
            dir: dir.path.clone(),
            pki: pki.clone(),
            current: password.clone(),
        };
        tasks.spawn("track token rotation", token.follow(self.node()));

        let files = FileWatch::new(&self.context.env, &dir.path, pki, password);
        tasks.spawn("verify identity and credentials", files.run());

        let names = self.context.dbus_state.names.subscribe();
        let address = self.context.cluster_address.watch();
        tasks.spawn(
            "renew datastore certificates",
            certificates::renew_certificates(pki.clone(), names, address),
        );

        tasks.spawn_idle(
            "disconnect removed servers",
            lost_peers::forget_removed(self.node(), peers.clone()),
        );
    }

    /// Starts the tasks with which the servers jointly manage K3s and the boards.
    fn start_cluster_tasks(&self, tasks: &mut Tasks) {
        let config = self.config;
        let LiveNode { node, boards, lifecycle, .. } = self.live;
        let CheckedNode { transport, password, worker_endpoint, .. } = self.checked;

        let rollouts =
            RolloutCoordinator::new(self.node(), boards.clone()).with_db_dir(config.db_dir.clone());
        worker_endpoint.get_or_init(|| {
            Box::new(contained::Workers(WorkerEndpoint::new(
                rollouts.clone(),
                self.live.decoded.clone(),
                password.clone(),
                self.config,
            )))
        });

        tasks.spawn(
            "exchange board reports",
            boards::exchange(boards.clone(), Arc::clone(transport)),
        );
        tasks.spawn_feature("monitor K3s", K3sWatch::new(config).run(boards.clone()));
        tasks
            .spawn_idle_feature("record the first day", boards::joins::mark_first_day(self.node()));
        tasks.spawn_feature("label Nodes", node_sync::members::follow(self.node()));
        tasks.spawn_feature("detect failed boards", lifecycle.clone().run());
        tasks.spawn_feature("monitor Nodes and pods", lifecycle.clone().monitor_pods());

        let address = AddressController {
            node: self.node(),
            boards: boards.clone(),
            handle: self.context.cluster_address.clone(),
            written: config.cluster_address,
        };
        tasks.spawn_feature("track the cluster address", address.follow());
        tasks.spawn_feature("hold the cluster address", address.run());

        let clock = Arc::clone(&node.env().clock);
        tasks.spawn_feature(
            "report installed versions",
            InstalledSoftware::publish(boards.clone(), clock),
        );
        tasks.spawn_feature(
            "finalize upgrades",
            upgrade::release_format(self.node(), boards.changes()),
        );
        if let Some(schedule) = upgrade::UpgradeScheduler::of(config, node, boards, &rollouts) {
            tasks.spawn_feature("schedule automatic upgrades", schedule.run());
        }

        tasks.spawn_feature(
            "relay poweroff requests",
            k3s_server_appliance::poweroff::relay::run(boards.clone()),
        );

        let watcher = ConfigWatcher {
            node: self.node(),
            boards: boards.clone(),
            rollouts: rollouts.clone(),
            config: config.clone(),
            password: password.clone(),
        };
        tasks.spawn_feature("compare the configuration with the cluster's", watcher.run());
        tasks.spawn_feature("run rollouts", rollouts.run(BoardAgent::of_host(node.env(), config)));
    }

    /// Starts the tasks that expire, compact, verify and back up the data.
    fn start_data_tasks(
        &self,
        tasks: &mut Tasks,
        scrubbing: &Arc<scrub::ScrubProgress>,
        damaged: watch::Sender<u64>,
        stopping: watch::Receiver<bool>,
    ) {
        let dir = &self.checked.dir;
        let LiveNode { leases, backups, boards, .. } = self.live;

        let stop = stopped(stopping);
        tasks.spawn("expire leases", Arc::clone(leases).run(self.node(), self.settings, stop));

        let retention = match self.config.etcd.auto_compaction {
            AutoCompaction::Off => None,
            AutoCompaction::Periodic(time) => Some(Retention::Time(time)),
            AutoCompaction::Revisions(count) => Some(Retention::Revisions(count)),
        };
        if let Some(retention) = retention {
            tasks.spawn("compact history", etcd::keep_history(self.api.clone(), retention));
        }

        let scrubber = Scrubber {
            env: self.context.env.clone(),
            store: dir.store.clone(),
            wal: dir.wal.clone(),
            path: dir.path.clone(),
            progress: Arc::clone(scrubbing),
            timings: Timings::of_process(),
            damaged,
        };
        tasks.spawn("verify data on disk", scrub::run(scrubber));

        tasks.spawn_feature("list own backups", backup::run_own_files_check(backups.clone()));
        tasks.spawn_feature("create backups", backup::run(backups.clone()));
        tasks.spawn_feature("upload backups", backup::run_upload(backups.clone()));
        tasks.spawn_feature(
            "find backups of a lost cluster",
            backup::lost_cluster::run(backups.clone()),
        );

        let supervisor =
            Supervisor::new(self.node(), boards.clone(), self.config.clone(), self.settings);
        tasks.spawn_feature(feature_process::TASK, supervisor.run());

        tasks.spawn(
            "monitor free space",
            space::maintain_space_alarm(self.node(), self.api.clone(), self.settings.quota_bytes),
        );
        tasks.spawn("free unused space", defragment::free_unused_space(self.node()));
        tasks.spawn("resume writes", etcd::resume_writes(self.api.clone()));
        tasks.spawn("clear stale alarms", space::clear_alarms_of_former_members(self.node()));

        tasks.spawn(
            "detect storage failures",
            failures::watch_failures(self.node(), boards.clone(), self.context.shutdown.clone()),
        );
    }

    /// Starts the tasks that report to systemd, the journal and the operator.
    fn start_reporting_tasks(&self, tasks: &mut Tasks, scrubbing: &Arc<scrub::ScrubProgress>) {
        let ProcessContext { env, notifier, repeats, monitor, condition_view, .. } = self.context;
        let boards = &self.live.boards;
        let peer_records = &self.checked.peer_records;
        let scrubbing = Arc::clone(scrubbing);
        let watched = IoCheckInputs {
            node: self.node(),
            boards: boards.clone(),
            decoded: self.live.decoded.clone(),
            config: self.config.clone(),
            path: self.checked.dir.path.clone(),
            damage: Arc::new(move || scrubbing.damage()),
            last_resync: k3s_server_data::recovery::quarantined::last_resync,
            newest_own_backup: backup::newest_own,
            peer_records: Arc::clone(peer_records),
            io_results: conditions::IoCheckResults::default(),
        };
        tasks.spawn_feature("read alarms and resets", conditions::run_io_checks(watched.clone()));
        tasks.spawn_feature("evaluate conditions", conditions::run(watched, monitor.clone()));

        tasks.spawn_feature(
            "report status to systemd",
            status_text::report_status(self.node(), *notifier),
        );
        tasks.spawn_feature("log alarms", status_text::report_alarms(self.node()));
        tasks.spawn_feature(
            "count suppressed log entries",
            status_text::update_counts(env.clone(), repeats.clone()),
        );
        tasks.spawn_feature(
            "log split brain",
            split_brain::log_changes(self.node(), Arc::clone(peer_records)),
        );
        tasks.spawn_idle("publish conditions", condition_view.clone().follow(boards.clone()));

        #[cfg(feature = "testkit")]
        tasks.spawn_idle("test the watchdog", super::upkeep::liveness::hang_on_signal(self.node()));
        if self.config.boolean("cluster-init") && self.config.cluster_servers.is_empty() {
            tasks.spawn_idle_feature(
                "check cluster-init after bootstrap",
                copied_card::advise_first_server(self.node()),
            );
        }
    }
}
