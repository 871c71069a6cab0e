//! Runs every check that can refuse a restore, and determines the servers that get an order. The
//! prompt and the restore itself both start from this plan.

use std::path::Path;

use k3s_server_base::env::Env;
use k3s_server_base::layout::TLS;
use k3s_server_base::proto::node::{Credentials, InventoryRequest};
use k3s_server_base::types::{ClusterId, NodeId};
use k3s_server_cluster::identity::{self, Identity};
use k3s_server_cluster::pki::{CertificateOwner, Names, Pki};
use k3s_server_cluster::split_brain::left_behind;
use k3s_server_cluster::start_check::{self, CommandCredentials};
use k3s_server_raft::Member;
use k3s_server_settings::config::{Config, StartMode};

use super::backup::{BackupSecrets, LoadedBackup, RestoreRequest};
use super::cluster::{self, ClusterIdentitySource};
use super::copies::Copies;
use super::error::RestoreError;
use super::local_data::LocalData;
use super::peer_client::{PeerClient, RespondingPeer, names};
use super::probing::{PeerResponses, ProbedServers};
use super::progress::{ProgressReporter, RestoreProgress};
use super::replaced_history::ReplacedHistory;
use crate::conversion::ConversionError;
use crate::recovery::{inventory, replayed, reset_flag};

/// The space that a node needs for its log and ballast, in addition to its state.
pub(super) const LOG_AND_BALLAST_BYTES: u64 = 96 << 20;

/// The servers that a restore applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreScope {
    /// Only this server, as with K3s' flags.
    Alone,
    /// This server and the servers that `k3s-server restore` reaches.
    All,
    /// Only this server, as a new cluster that is unrelated to the backup's.
    Trial {
        /// Whether the operator allows the trial to replace the data of a cluster.
        replaces_data: bool,
    },
}

/// The part of a restore that a plan is made for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// The prompt. This server may still be running.
    Preview,
    /// The replacement of the data. This server is stopped.
    Replace,
}

/// The inputs of a restore.
#[derive(Clone, Copy, Debug)]
pub struct Restore<'a> {
    /// This server's configuration.
    pub config: &'a Config,
    /// The disk, clock and source of randomness.
    pub env: &'a Env,
    /// The backup, and the operator's answers.
    pub request: &'a RestoreRequest,
    /// The servers that the restore applies to.
    pub scope: RestoreScope,
}

/// A restore that has passed all checks.
pub(super) struct RestorePlan {
    pub(super) backup: LoadedBackup,
    /// The CA of the restored cluster.
    pub(super) authority: Credentials,
    pub(super) authority_source: ClusterIdentitySource,
    pub(super) history: ReplacedHistory,
    /// This server, with the id that it has after the restore.
    pub(super) server: Member,
    pub(super) others: PeerClient,
    pub(super) credentials: CommandCredentials,
    /// The servers that get an order. They are reserved for this restore.
    pub(super) recipients: Vec<RespondingPeer>,
    /// The servers that have been asked, and have not responded.
    pub(super) silent: Vec<NodeId>,
    /// The names of the servers that may have quarantined newer data than that to be restored.
    pub(super) not_asked: Vec<String>,
    /// Whether this server has no data of its own, so that it remembers no moves of volumes.
    pub(super) is_new_card: bool,
}

/// The cluster that a restore continues.
struct ChosenCluster {
    source: ClusterIdentitySource,
    /// The CA to keep, or `None` if a new one is needed.
    authority: Option<Credentials>,
    /// The locally known history of that cluster.
    history: ReplacedHistory,
}

impl Restore<'_> {
    /// Checks the backup, this server and the other servers. Writes only to `scratch`.
    pub(super) async fn plan(
        &self,
        step: Step,
        here: &LocalData,
        scratch: &Path,
        progress: &mut ProgressReporter<'_>,
    ) -> Result<RestorePlan, RestoreError> {
        let Self { config, env, request, scope } = *self;
        let backup = LoadedBackup::read(config, env, request, scratch).await?;
        let is_new_card = here.identity.is_none();
        let is_new_card_with_token = is_new_card && request.tokens.given.is_some();
        backup.check(scope != RestoreScope::Alone || is_new_card_with_token)?;
        check_space(env, &config.db_dir, &backup)?;

        let node = here.identity.map_or_else(|| identity::random_node(env), |local| local.node);
        let ChosenCluster { source: authority_source, authority, mut history } =
            choose_cluster(config, here, &backup, &local_member(config, node), scope)?;
        let authority = match authority {
            Some(authority) => authority,
            None => new_authority(env, scratch).await?,
        };

        // The preview calls under a random id, because this server is running and is queried too.
        let caller = if step == Step::Preview { identity::random_node(env) } else { node };
        let others = PeerClient::new(env, scratch, caller, &authority).await?;
        let on_wait = &mut |late: &[Member]| progress(RestoreProgress::Waiting(late));
        let probed = others.query_with_notice(&mut history, &request.silent, on_wait).await;
        refuse_beside_other_release(&history, &probed)?;
        self.refuse_if_alone_beside_quorum(here, scratch, node, &authority, &probed).await?;
        let mut responses = probed.responses;

        // Always a new id: a copy of this card from before the restore has the old one.
        let server = local_member(config, identity::random_node(env));

        let quarantine_dir = self.quarantine_dir_to_compare(step);
        let quarantined = quarantine_dir.is_some();
        let wanted = InventoryRequest { former_members: true, quarantined, last_write: false };
        let mut inventories = others.add_inventories(&mut history, &responses, wanted).await;
        let keeps_cluster = here.identity.is_some_and(|own| own.cluster.get() == authority.cluster);
        if keeps_cluster && !responses.contains_key(&node) {
            self.add_local_former_members(&mut history, scratch).await;
        }

        let mut not_asked = Vec::new();
        if let Some(path) = quarantine_dir {
            let data = inventory::describe(env, path, scratch).await;
            let data = data.map_err(|why| RestoreError::Quarantine { path: path.into(), why })?;
            let found = (&mut responses, &mut inventories);
            let on_wait = |late: &[Member]| progress(RestoreProgress::WaitingForRestart(late));
            others.wait_for_restarts(&mut history, &server, found, wanted, on_wait).await;

            let left = history.left(&server);
            let mut copies = Copies::collect(config, env, scratch, &left, inventories).await;
            copies.add_waiting(&data, &left, &responses);
            copies.refuse_if_older(&data)?;
            not_asked = copies.not_asked;
        }

        let silent = silent_members(&history, &responses);
        let recipients = self.recipients(step, &history, &server, responses);

        let given =
            request.tokens.given.iter().chain(&request.token_in_file).chain(backup.password());
        let credentials = here.command_credentials(env, &config.db_dir, given.cloned());
        others.check_permission(&recipients, &credentials).await?;
        others.reserve(&server.name, &recipients).await?;

        Ok(RestorePlan {
            backup,
            authority,
            authority_source,
            history,
            server,
            others,
            credentials,
            recipients,
            silent,
            not_asked,
            is_new_card,
        })
    }

    /// Returns the servers that the prompt names, or has named.
    fn recipients(
        &self,
        step: Step,
        history: &ReplacedHistory,
        server: &Member,
        responses: PeerResponses,
    ) -> Vec<RespondingPeer> {
        let mut recipients = find_recipients(history, server, responses);
        recipients.retain(|(member, reply)| match step {
            // A server on another side may be the real cluster, and this one a spare board.
            Step::Preview => history.is_on_same_side(member.id),
            Step::Replace => self.request.confirmed.contains(&reply.incarnation),
        });
        recipients
    }

    /// Returns the quarantine directory to restore, if `step` must check that no server has newer
    /// data. The prompt runs that check, while this server still serves.
    fn quarantine_dir_to_compare(&self, step: Step) -> Option<&Path> {
        if step != Step::Preview || self.request.allows_older {
            return None;
        }
        self.request.quarantine_dir.as_deref()
    }

    /// Adds the former members that this server's data knows, for a server that does not respond.
    /// Damaged data is skipped.
    async fn add_local_former_members(&self, history: &mut ReplacedHistory, scratch: &Path) {
        let read = replayed::read(self.env, &self.config.db_dir, scratch, |data| {
            left_behind::former_members(&data.view).map_err(|error| error.to_string())
        });
        history.add_former_members(read.await.unwrap_or_default());
    }

    /// Refuses a restore with K3s' flags while the other servers have a quorum, because they would
    /// continue as a second cluster.
    async fn refuse_if_alone_beside_quorum(
        &self,
        here: &LocalData,
        scratch: &Path,
        node: NodeId,
        authority: &Credentials,
        probed: &ProbedServers,
    ) -> Result<(), RestoreError> {
        if self.scope != RestoreScope::Alone {
            return Ok(());
        }

        let check = |members: &[Member], probed: &ProbedServers| {
            reset_flag::check_others(node, members, &probed.running())
        };
        let own = here.identity.map(|identity| identity.cluster.get());
        if own == Some(authority.cluster) && !here.members.is_empty() {
            return Ok(check(&here.members, probed)?);
        }
        for membership in probed.responses.values().filter_map(|it| it.membership.as_ref()) {
            check(&start_check::members(membership), probed)?;
        }
        // Also check the cluster that this server leaves for the backup's.
        if let Some(own) = here.authority.as_ref().filter(|own| own.cluster != authority.cluster) {
            let mut history = here.history.clone();
            let client = PeerClient::new(self.env, scratch, node, own).await?;
            let probed = client.query_with_notice(&mut history, &[], &mut |_| {}).await;
            check(&here.members, &probed)?;
        }
        Ok(())
    }
}

/// Refuses a restore while a server of another release runs. It can get no order, and neither side
/// would report the split brain. No quorum is counted, because `history` also has former members.
fn refuse_beside_other_release(
    history: &ReplacedHistory,
    probed: &ProbedServers,
) -> Result<(), RestoreError> {
    if probed.of_other_release.is_empty() {
        return Ok(());
    }

    let known = names(history.members().filter(|one| probed.of_other_release.contains(&one.id)));
    // A server that responds under an id which is unknown here has no name.
    let servers = if known.is_empty() { "another server".to_owned() } else { known };
    Err(RestoreError::OtherRelease(servers))
}

/// Returns the other servers that have responded, sorted by id.
fn find_recipients(
    history: &ReplacedHistory,
    server: &Member,
    mut all: PeerResponses,
) -> Vec<RespondingPeer> {
    let mut left = history.left(server);
    left.sort_by_key(|one| one.id);
    left.into_iter().filter_map(|one| Some((one.clone(), all.remove(&one.id)?))).collect()
}

fn silent_members(history: &ReplacedHistory, responses: &PeerResponses) -> Vec<NodeId> {
    history.members().map(|member| member.id).filter(|id| !responses.contains_key(id)).collect()
}

fn local_member(config: &Config, id: NodeId) -> Member {
    Member { id, name: config.node_name.clone(), ..Member::default() }
}

fn check_space(env: &Env, dir: &Path, backup: &LoadedBackup) -> Result<(), RestoreError> {
    let needed = backup.bytes.saturating_mul(2) + LOG_AND_BALLAST_BYTES;
    let existing = dir.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."));
    let free = env.disk.free_bytes(existing).map_err(RestoreError::io(dir))?;
    if free < needed {
        return Err(
            ConversionError::InsufficientSpace { path: dir.to_owned(), needed, free }.into()
        );
    }
    Ok(())
}

/// Chooses between this server's cluster, the backup's, and a new one.
fn choose_cluster(
    config: &Config,
    here: &LocalData,
    backup: &LoadedBackup,
    server: &Member,
    scope: RestoreScope,
) -> Result<ChosenCluster, RestoreError> {
    if let RestoreScope::Trial { replaces_data } = scope {
        check_spare(config, here, server)?;
        if here.identity.is_some() && !replaces_data {
            return Err(RestoreError::TrialOverData(server.name.clone()));
        }
        let history = here.history.revision_only();
        return Ok(ChosenCluster { source: ClusterIdentitySource::New, authority: None, history });
    }

    let of_backup = match &backup.secrets {
        BackupSecrets::Authority(opened) => opened.as_ref().map(|(_, authority)| authority.clone()),
        BackupSecrets::None | BackupSecrets::DamagedAuthority(_) | BackupSecrets::OfK3s(_) => None,
    };
    let backup_cluster = of_backup.as_ref().map(cluster_of);
    // A damaged card may have lost the CA that the backup contains.
    let local_cluster = here
        .identity
        .map(|identity| identity.cluster)
        .filter(|cluster| here.authority.is_some() || Some(*cluster) == backup_cluster);
    let has_followers = scope == RestoreScope::All && !here.history.left(server).is_empty();

    let source = cluster::choose(local_cluster, backup_cluster, has_followers);
    let (authority, mut history) = match source {
        ClusterIdentitySource::Both => (of_backup, here.history.clone()),
        ClusterIdentitySource::Own => (here.authority.clone(), here.history.clone()),
        ClusterIdentitySource::OfBackup => (of_backup, here.history.revision_only()),
        ClusterIdentitySource::New => (None, here.history.revision_only()),
    };

    if let Some(origin) = backup.database.origin()
        && Some(origin.cluster) == authority.as_ref().map(cluster_of)
    {
        history.add_backup(backup.database.members(), &origin.records)?;
    }
    history.own = here.identity.map(|identity| identity.node);
    Ok(ChosenCluster { source, authority, history })
}

fn cluster_of(authority: &Credentials) -> ClusterId {
    ClusterId::new(authority.cluster)
}

/// Refuses a trial on a server that belongs to a cluster, or is configured for one.
fn check_spare(config: &Config, here: &LocalData, server: &Member) -> Result<(), RestoreError> {
    let peers = names(here.members.iter().filter(|member| member.id != server.id));
    if !peers.is_empty() {
        return Err(RestoreError::NoSpare(format!("this server is in a cluster with {peers}")));
    }

    let key = if matches!(config.start, StartMode::Join(_)) {
        "server"
    } else if matches!(config.start, StartMode::Listed) {
        "cluster-servers"
    } else if config.cluster_address.is_some() {
        "cluster-address"
    } else {
        return Ok(());
    };
    Err(RestoreError::NoSpare(format!("this server's configuration has `{key}`")))
}

async fn new_authority(env: &Env, scratch: &Path) -> Result<Credentials, RestoreError> {
    let Identity { cluster, node, .. } = Identity::random(env);
    let tls = scratch.join(TLS);
    let names = Names::loopback();
    let (pki, _issued) =
        Pki::establish(env, &tls, CertificateOwner { cluster, node }, &names).await?;
    Ok(Credentials {
        cluster: cluster.get(),
        authority_pem: pki.authority_pem().to_owned().into(),
        authority_key_pem: pki.authority_key_pem()?.unwrap_or_default().into(),
        ..Credentials::default()
    })
}
