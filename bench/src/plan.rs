//! The cases to run. Each is a workload on a kind of card with a number of servers.

use std::fmt;

/// The server whose card stalls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StalledCard {
    Leader,
    Follower,
    All,
}

/// The kind whose changes a resumed watch must get past.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MissedKind {
    Pods,
    Secrets,
}

/// The writes beside the GETs from a watch cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OtherWrites {
    /// Writes that are synced at once.
    Objects,
    /// The lease renewals of an idle cluster with apps, which k3s-server syncs in batches.
    Renewals,
}

/// A workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// A closed loop of `clients` clients that write values of `size` bytes.
    Put { clients: usize, size: usize },
    /// A closed loop of `clients` clients that update objects of 1 KiB as an API server does.
    Update { clients: usize },
    /// Five writes a second, to measure the cost of an isolated write.
    Isolated,
    /// 32 clients that read and write.
    Mixed,
    /// One client that lists 10,000 objects of 2 KiB in pages.
    List,
    /// The creation and deletion of pods, 16 at a time.
    Churn,
    /// This many watchers of one prefix, and eight writers.
    Watch { watchers: usize },
    /// 100 watches that resume behind the changes of another kind. Needs a new cluster.
    Resume { behind: MissedKind },
    /// GETs that wait for the progress of a watch, as from Kubernetes 1.38 on. Needs a new cluster.
    CachedGet { beside: OtherWrites },
    /// 50 writes a second through all servers while cards stall.
    Stall { who: StalledCard, seconds: u64 },
    /// 50 writes a second while the leader is killed.
    LeaderKill,
    /// 50 writes a second while each server in turn is stopped gracefully and restarted.
    Roll,
    /// An idle Kubernetes cluster. All subjects run at the same time, on new clusters.
    Idle,
    /// The same cluster with add-ons, GitOps and a CronJob.
    Apps,
    /// The idle cluster with a busy database on each card.
    Database,
    /// The idle cluster with kube-vip's lease of 5 s.
    KubeVip,
    /// The idle cluster with leases of 3, 5 and 15 s, whose late renewals are counted.
    ShortLeases,
    /// The memory usage when idle, with 100 MB of data, and with 10,000 watchers. Needs a new
    /// cluster.
    Memory,
    /// The effect on clients of checkpoints, compactions, backups and resyncs. Needs a new cluster.
    Upkeep,
    /// The processor time for a new member, with 280 MB of data. Needs a new cluster.
    NewMember,
    /// The time that a follower needs for 20 MB that it has missed. Needs a new cluster.
    CatchUp,
    /// The cost of compactions, with 200 MB of data. Needs a new cluster.
    Compaction,
    /// The cost of a backup, with 200 MB of data. Needs a new cluster.
    Backup,
    /// The startup time with 256 MB of data, after a clean shutdown and after a kill. Needs a new
    /// cluster.
    Restart,
    /// 16 clients that update objects until all servers lose power. Needs a new cluster.
    PowerCut,
    /// 500 uncached reads while the leader's card stalls. Needs a new cluster.
    ColdStall,
    /// Writes through the followers while the leader reads from its stalled card. Needs a new
    /// cluster.
    ColdStallWrites,
}

impl Work {
    /// Returns whether the workload needs a new cluster.
    pub fn wants_fresh_cluster(self) -> bool {
        matches!(
            self,
            Self::Idle
                | Self::Apps
                | Self::Database
                | Self::KubeVip
                | Self::ShortLeases
                | Self::Memory
                | Self::NewMember
                | Self::CatchUp
                | Self::Resume { .. }
                | Self::CachedGet { .. }
                | Self::Compaction
                | Self::Backup
                | Self::Restart
                | Self::Upkeep
                | Self::PowerCut
                | Self::ColdStall
                | Self::ColdStallWrites
        )
    }
}

impl fmt::Display for Work {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Put { clients, size: 256 } => write!(f, "put-{clients}"),
            Self::Put { clients, size } => write!(f, "put-{clients}-{size}B"),
            Self::Update { clients } => write!(f, "update-{clients}"),
            Self::Isolated => write!(f, "isolated"),
            Self::Mixed => write!(f, "mixed"),
            Self::List => write!(f, "list"),
            Self::Churn => write!(f, "churn"),
            Self::Watch { watchers } => write!(f, "watch-{watchers}"),
            Self::Resume { behind: MissedKind::Pods } => write!(f, "resume-pods"),
            Self::Resume { behind: MissedKind::Secrets } => write!(f, "resume-secrets"),
            Self::CachedGet { beside: OtherWrites::Objects } => write!(f, "get-writes"),
            Self::CachedGet { beside: OtherWrites::Renewals } => write!(f, "get-renewals"),
            Self::Stall { who, seconds } => {
                write!(f, "stall-{}-{seconds}s", format!("{who:?}").to_lowercase())
            }
            Self::LeaderKill => write!(f, "leader-kill"),
            Self::Roll => write!(f, "roll"),
            Self::Idle => write!(f, "idle"),
            Self::Apps => write!(f, "apps"),
            Self::Database => write!(f, "database"),
            Self::KubeVip => write!(f, "kube-vip"),
            Self::ShortLeases => write!(f, "short-leases"),
            Self::Memory => write!(f, "memory"),
            Self::NewMember => write!(f, "new-member"),
            Self::CatchUp => write!(f, "catch-up"),
            Self::Compaction => write!(f, "compaction"),
            Self::Backup => write!(f, "backup"),
            Self::Restart => write!(f, "restart"),
            Self::PowerCut => write!(f, "power-cut"),
            Self::ColdStall => write!(f, "cold-stall"),
            Self::ColdStallWrites => write!(f, "cold-stall-writes"),
            Self::Upkeep => write!(f, "upkeep"),
        }
    }
}

/// One card profile and number of servers, with the workloads that run there in order.
#[derive(Clone, Debug)]
pub struct Group {
    pub profile: String,
    pub servers: usize,
    /// The CPU quota of each server in cores, or `None` for no limit.
    pub cores: Option<f64>,
    pub works: Vec<Work>,
}

impl Group {
    /// Returns the name of a case, such as `typical-a1/3/put-64`.
    pub fn case(&self, work: Work) -> String {
        let cores = self.cores.map_or(String::new(), |cores| format!("-{cores}-core"));
        format!("{}{cores}/{}/{work}", self.profile, self.servers)
    }
}

const CLIENTS: [usize; 4] = [1, 16, 64, 256];

fn puts(size: usize) -> impl Iterator<Item = Work> {
    CLIENTS.into_iter().map(move |clients| Work::Put { clients, size })
}

/// Returns all cases for emulated cards.
pub fn everything() -> Vec<Group> {
    let mut main: Vec<Work> = vec![Work::Isolated];
    main.extend(puts(256).chain(puts(2048)));
    main.extend([Work::Mixed, Work::Churn]);
    main.extend([1_000, 10_000].map(|watchers| Work::Watch { watchers }));
    main.extend(
        [OtherWrites::Objects, OtherWrites::Renewals].map(|beside| Work::CachedGet { beside }),
    );
    for who in [StalledCard::Leader, StalledCard::Follower, StalledCard::All] {
        main.extend([1, 3, 7, 12].map(|seconds| Work::Stall { who, seconds }));
    }
    main.extend([
        Work::LeaderKill,
        Work::Roll,
        Work::Upkeep,
        Work::Idle,
        Work::Apps,
        Work::Database,
        Work::KubeVip,
        Work::ShortLeases,
        Work::Memory,
        Work::NewMember,
        Work::CatchUp,
        Work::Restart,
        Work::PowerCut,
        Work::ColdStall,
        Work::ColdStallWrites,
    ]);
    let busy = CLIENTS[2..].iter().map(|clients| Work::Put { clients: *clients, size: 256 });
    let busy: Vec<Work> = busy.collect();
    let group = |profile: &str, servers, works| Group {
        profile: profile.into(),
        servers,
        cores: None,
        works,
    };
    let updates: Vec<Work> = CLIENTS.into_iter().map(|clients| Work::Update { clients }).collect();
    let small = Group { cores: Some(0.25), ..group("typical-a1", 1, updates.clone()) };
    let mut alone: Vec<Work> = vec![Work::Isolated];
    alone.extend(puts(256));
    alone.extend(updates);
    alone.extend([Work::Idle, Work::Backup, Work::Restart, Work::PowerCut]);
    let resumes = [MissedKind::Pods, MissedKind::Secrets].map(|behind| Work::Resume { behind });
    vec![
        group("typical-a1", 3, main),
        group("typical-a1", 1, alone),
        small,
        group("good-a2", 3, puts(256).collect()),
        group("bad-old", 3, puts(256).chain([Work::Idle]).collect()),
        group("none", 3, [busy.clone(), resumes.to_vec()].concat()),
        group("none", 1, [busy, vec![Work::List, Work::Compaction, Work::Backup]].concat()),
    ]
}

/// Returns the cases for a real card. They have one server, because several would share the card.
pub fn on_a_real_card() -> Vec<Group> {
    let mut works = vec![Work::Isolated];
    works.extend(puts(256).chain(puts(2048)));
    works.extend([Work::Mixed, Work::Churn, Work::Watch { watchers: 1_000 }]);
    works.extend([Work::Idle, Work::Memory, Work::Restart]);
    vec![Group { profile: "real".into(), servers: 1, cores: None, works }]
}

/// Keeps the cases whose name contains one of the words, or all cases if there are no words.
pub fn only(groups: Vec<Group>, words: &[String]) -> Vec<Group> {
    let wanted = |group: &Group, work: Work| {
        let case = format!("{}/", group.case(work));
        words.is_empty() || words.iter().any(|word| case.contains(word.as_str()))
    };
    groups
        .into_iter()
        .map(|group| {
            let works = group.works.iter().copied().filter(|work| wanted(&group, *work)).collect();
            Group { works, ..group }
        })
        .filter(|group| !group.works.is_empty())
        .collect()
}
