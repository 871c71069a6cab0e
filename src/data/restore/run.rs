//! Runs the steps of a restore in order, and builds its prompt and its report.

use std::fs;
use std::path::{Path, PathBuf};

use crate::recovery::leave_cluster::{self, ReplacementSource};
use crate::recovery::reset_flag;
use k3s_server_base::env::Env;
use k3s_server_base::layout::{LOCK, TLS};
use k3s_server_base::proto::etcdserverpb::DeleteRangeRequest;
use k3s_server_base::proto::node::{Credentials, Reset};
use k3s_server_base::types::{ClusterId, NodeId, unix_millis};
use k3s_server_cluster::identity::{self, Identity, MembershipPhase};
use k3s_server_cluster::pki::{CertificateOwner, Names, Pki};
use k3s_server_cluster::token::{self, AuthorityHash, Password, rotation};
use k3s_server_cluster::{join, start_check};
use k3s_server_raft::Member;
use k3s_server_settings::config::{Config, StartMode};
use k3s_server_store::command::Command;

use super::backup::{self, BackupSecrets, LoadedBackup, RestoreRequest};
use super::cluster::{self, ClusterIdentitySource};
use super::error::RestoreError;
use super::local_data::LocalData;
use super::peer_client::{PeerClient, PeerResponses, RespondingPeer, names};
use super::replace_files;
use super::replaced_history::ReplacedHistory;
use crate::conversion::convert::{ConversionSummary, TargetNode};
use crate::conversion::source::ConversionSource;
use crate::conversion::{ConversionError, ConversionProgress, stage};
use crate::data_dir::LockedDataDir;

/// The space that a node needs for its log and ballast, in addition to its state.
const LOG_AND_BALLAST_BYTES: u64 = 96 << 20;

/// Runs `cluster-reset-restore-path`. As in K3s, the other servers are left to the operator.
/// Returns the report.
pub async fn as_reset(config: &Config, env: &Env, named: &Path) -> Result<String, RestoreError> {
    let dir = &config.db_dir;
    reset_flag::check(env, dir)?;
    let request = RestoreRequest::open(config, env, named).await?;
    let restore = Restore { config, env, request: &request, reach: RestoreScope::Alone };
    let done = restore.run(&mut |progress| tracing::info!("{progress}")).await?;
    reset_flag::done(env, dir).await?;
    Ok(format!("{}. {}", done.describe(), reset_flag::guidance(&done.left)))
}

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

/// Runs `k3s-server restore`, and returns the report.
pub async fn replace(
    config: &Config,
    env: &Env,
    (request, reach): (&RestoreRequest, RestoreScope),
    progress: &mut dyn FnMut(ConversionProgress),
) -> Result<String, RestoreError> {
    let done = Restore { config, env, request, reach }.run(progress).await?;
    Ok(format!("{}{}", done.describe(), done.others))
}

/// Returns the warning that describes what [`replace`] would do, and the value for
/// [`RestoreRequest::confirmed`]. It changes no data, and works while the server runs.
pub async fn preview(
    config: &Config,
    env: &Env,
    (request, reach): (&RestoreRequest, RestoreScope),
) -> Result<(String, Vec<u64>), RestoreError> {
    backup::with_scratch_dir(env, async |scratch| {
        let backup = LoadedBackup::read(config, env, request, scratch).await?;
        backup.check(config, true)?;
        check_space(env, &config.db_dir, &backup)?;
        let here = LocalData::from_small_files(env, &config.db_dir)?;
        let server = server(config, here.identity.map(|one| one.node).unwrap_or_default());
        let (authority, mut history) = choose_authority(config, &here, &backup, &server, reach)?;
        let mut recipients = Vec::new();
        if let Some(authority) = &authority {
            // A random id, because this server is still running and is queried too.
            let others = PeerClient::new(env, scratch, identity::random_node(env), authority).await?;
            let responses = others.query(&mut history).await;
            recipients = find_recipients(&history, &server, responses);
            // A server on another side may be the real cluster, and this one a spare board.
            recipients.retain(|(one, _)| history.is_on_same_side(one.id));
            others.reserve(&server.name, &recipients).await?;
        }
        let others = recipients.iter().map(|(one, _)| format!(", {}", names([one])));
        let replaced = server.name.clone() + &others.collect::<String>();
        let mut text = format!("{}: {}\n", backup.path.display(), backup.describe());
        if matches!(reach, RestoreScope::Trial { .. }) {
            text += "The backup becomes a separate cluster with a new id and CA. Its K3s runs the backup's pods and jobs.\n";
        }
        text += &format!(
            "WARNING: This replaces the data on {replaced} with the backup, and restarts K3s there. Every write since the backup is lost.{}\n{}",
            exceptions(&history.left(&server), &recipients, &backup),
            super::UNDO
        );
        Ok((text, recipients.iter().map(|(_, reply)| reply.incarnation).collect()))
    })
    .await
}

/// Returns the other servers that have responded and can take an order, sorted by id.
fn find_recipients(
    history: &ReplacedHistory,
    server: &Member,
    mut all: PeerResponses,
) -> Vec<RespondingPeer> {
    let mut left = history.left(server);
    left.sort_by_key(|one| one.id);
    let responders = left.into_iter().filter_map(|one| Some((one.clone(), all.remove(&one.id)?)));
    // Release 0.2.0 does not report `self_`, and takes no orders.
    responders.filter(|(_, reply)| reply.self_.is_some()).collect()
}

/// Returns a line about the servers that get no order, and one for each recipient that lacks space.
fn exceptions(left: &[Member], recipients: &[RespondingPeer], backup: &LoadedBackup) -> String {
    let needed = backup.bytes + LOG_AND_BALLAST_BYTES;
    let full = recipients.iter().filter(|(_, reply)| reply.free_bytes < needed);
    let full = full.map(|(Member { name, .. }, _)| {
        format!("\n{name} resyncs only when it has {} MiB of free space.", needed >> 20)
    });
    let is_missed = |one: &&Member| recipients.iter().all(|(other, _)| other.id != one.id);
    not_ordered(&names(left.iter().filter(is_missed))) + &full.collect::<String>()
}

fn not_ordered(names: &str) -> String {
    if names.is_empty() {
        return String::new();
    }
    format!(
        "\nThese servers were not reached or cannot take part, and keep their data: {names}. When they \
         are online, run `k3s-server resolve-split --keep-local` on this server to resync them."
    )
}

fn server(config: &Config, id: NodeId) -> Member {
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

/// Returns the CA to keep, unless a new one is needed, and the locally known history of its
/// cluster.
fn choose_authority(
    config: &Config,
    here: &LocalData,
    backup: &LoadedBackup,
    server: &Member,
    reach: RestoreScope,
) -> Result<(Option<Credentials>, ReplacedHistory), RestoreError> {
    if let RestoreScope::Trial { replaces_data } = reach {
        check_spare(config, here, server)?;
        if here.identity.is_some() && !replaces_data {
            return Err(RestoreError::TrialOverData(server.name.clone()));
        }
        return Ok((None, here.history.revision_only()));
    }
    let origin = backup.database.origin();
    let of_backup = match &backup.secrets {
        BackupSecrets::Authority(opened) => opened.as_ref().map(|(_, authority)| authority.clone()),
        BackupSecrets::None | BackupSecrets::OfK3s(_) => None,
    };
    let id = |authority: &Option<Credentials>| Some(ClusterId::new(authority.as_ref()?.cluster));
    // A damaged card may have lost the CA that the backup contains.
    let own = here.identity.map(|identity| identity.cluster);
    let own = own.filter(|own| here.authority.is_some() || Some(*own) == id(&of_backup));
    let has_followers = reach == RestoreScope::All && !here.history.left(server).is_empty();
    let (authority, mut history) = match cluster::choose(own, id(&of_backup), has_followers) {
        ClusterIdentitySource::Both => (of_backup, here.history.clone()),
        ClusterIdentitySource::Own => (here.authority.clone(), here.history.clone()),
        ClusterIdentitySource::OfBackup => (of_backup, here.history.revision_only()),
        ClusterIdentitySource::New => (None, here.history.revision_only()),
    };
    if let Some(origin) = origin.filter(|origin| Some(origin.cluster) == id(&authority)) {
        history.add_backup(backup.database.members(), &origin.records)?;
    }
    history.own = here.identity.map(|identity| identity.node);
    Ok((authority, history))
}

fn check_spare(config: &Config, here: &LocalData, server: &Member) -> Result<(), RestoreError> {
    let peers = here.members.iter().filter(|one| one.id != server.id);
    let found = match (names(peers), &config.start) {
        (peers, _) if !peers.is_empty() => format!("this server is in a cluster with {peers}"),
        (_, StartMode::Join(_)) => "this server's configuration has `server`".to_owned(),
        _ if config.cluster_address.is_some() => {
            "this server's configuration has `cluster-address`".to_owned()
        }
        _ => return Ok(()),
    };
    Err(RestoreError::NoSpare(found))
}

/// Returns the command that deletes the shared records of the backup's cluster, such as its
/// address.
fn delete_shared_records() -> Command {
    let (key, range_end) = ("/k3s-server/".into(), "/k3s-server0".into());
    Command::DeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false })
}

/// The result of a restore.
struct Outcome {
    path: PathBuf,
    summary: ConversionSummary,
    quarantine_dir: Option<PathBuf>,
    left: Vec<Member>,
    /// The lines about the servers in `left` that need the operator's attention.
    others: String,
    /// A note about the token, or an empty string.
    token: &'static str,
}

impl Outcome {
    fn describe(&self) -> String {
        let ConversionSummary { keys, revision, .. } = self.summary;
        let quarantine_dir = self
            .quarantine_dir
            .as_ref()
            .map(|path| format!("; the previous data is in {}", path.display()));
        let (path, quarantine_dir) = (self.path.display(), quarantine_dir.unwrap_or_default());
        format!(
            "Restored {keys} keys from {path} at revision {revision}{quarantine_dir}{}",
            self.token
        )
    }
}

/// The orders that are sent once the restored data is in place.
struct PendingOrders {
    others: PeerClient,
    recipients: Vec<RespondingPeer>,
    /// The ids of the restore and of the side that it begins.
    target: (u64, u64),
    server: Member,
}

struct Restore<'a> {
    config: &'a Config,
    env: &'a Env,
    request: &'a RestoreRequest,
    reach: RestoreScope,
}

impl Restore<'_> {
    async fn run(
        &self,
        progress: &mut dyn FnMut(ConversionProgress),
    ) -> Result<Outcome, RestoreError> {
        let (env, dir) = (self.env, &self.config.db_dir);
        let (was_there, was_empty) =
            (dir.exists(), env.disk.list(dir).unwrap_or_default().is_empty());
        let locked = LockedDataDir::take(env, dir)?;
        finish_interrupted(env, dir).await?;
        let here = LocalData::read(self.config, env, locked).await?;
        let _locked = LockedDataDir::take(env, dir)?;
        let prepared = self.prepare(&here, progress).await;
        if prepared.is_err() {
            // Cleanup errors are ignored, so that the original error is reported.
            drop(replace_files::remove_scratch(dir));
            if was_empty {
                drop(env.disk.remove(&dir.join(LOCK)));
            }
            if !was_there {
                drop(fs::remove_dir(dir));
            }
        }
        let (done, PendingOrders { others, recipients, target, server }) = prepared?;
        for password in here.password.iter().chain(&self.request.given) {
            // The configuration or a later backup may still use this token.
            token::remember(env, dir, password).await.map_err(RestoreError::io(dir))?;
        }
        let quarantine_dir = replace_files::replace(env, dir).await?;
        // Last, so that a restore which fails or is interrupted leaves no order behind.
        let refused = others.order(&recipients, target, &[server]).await;
        Ok(Outcome { quarantine_dir, others: done.others + &not_ordered(&names(&refused)), ..done })
    }

    /// Runs all steps that may be refused or fail without changing the data.
    async fn prepare(
        &self,
        here: &LocalData,
        progress: &mut dyn FnMut(ConversionProgress),
    ) -> Result<(Outcome, PendingOrders), RestoreError> {
        let Self { config, env, request, reach } = *self;
        let scratch = replace_files::scratch(env, &config.db_dir)?;
        let mut backup = LoadedBackup::read(config, env, request, &scratch).await?;
        let is_new = here.identity.is_none() && request.given.is_some();
        backup.check(config, reach != RestoreScope::Alone || is_new)?;
        check_space(env, &config.db_dir, &backup)?;
        let node = here.identity.map_or_else(|| identity::random_node(env), |one| one.node);
        let (authority, mut history) =
            choose_authority(config, here, &backup, &server(config, node), reach)?;
        let authority = match authority {
            Some(authority) => authority,
            None => new_authority(env, &scratch).await?,
        };
        let others = PeerClient::new(env, &scratch, node, &authority).await?;
        let responses = others.query(&mut history).await;
        if reach == RestoreScope::Alone {
            self.refuse_if_others_have_quorum(here, &scratch, (node, &authority), &responses)
                .await?;
        }
        // Always a new id: a copy of this card from before the restore has the old one.
        let (cluster, node) = (ClusterId::new(authority.cluster), identity::random_node(env));
        let identity = Identity { cluster, node, epoch: 0, phase: MembershipPhase::Bootstrapping };
        let server = server(config, node);
        let mut recipients = find_recipients(&history, &server, responses);
        recipients.retain(|(_, reply)| request.confirmed.contains(&reply.incarnation));
        others.reserve(&server.name, &recipients).await?;
        let password = backup.password().or(here.password.as_ref()).or(request.given.as_ref());
        let password = password.cloned().unwrap_or_else(|| Password::random(env));
        let hash = AuthorityHash::of(&authority.authority_pem);
        let token = rotation::seal(&*env.entropy, &authority.authority_key_pem, hash, &password);
        let (id, token) = (env.entropy.next_u64(), token.into());
        let at_millis = unix_millis(env.clock.wall());
        let record = Reset { id, restored: true, at_millis, token, ..Reset::default() };
        let mut succession = history.succession(&server, record);
        succession
            .left
            .extend(matches!(reach, RestoreScope::Trial { .. }).then(delete_shared_records));
        let target_node =
            TargetNode { identity, name: &server.name, succession: Some(&succession) };
        let target_node = (&target_node, stage::RestoredCredentials::new(&authority, &password));
        let source = (&*backup.path, &mut backup.database as &mut dyn ConversionSource);
        let summary =
            replace_files::prepare(env, &config.db_dir, source, target_node, progress).await?;
        let token = token_note(here, &backup, &password);
        let (left, target) = (history.left(&server), (id, history.side_after(id)));
        let notes = exceptions(&left, &recipients, &backup);
        let done = Outcome {
            path: backup.path,
            summary,
            quarantine_dir: None,
            left,
            others: notes,
            token,
        };
        Ok((done, PendingOrders { others, recipients, target, server }))
    }

    /// Refuses a restore with K3s' flags while the other servers have a quorum, because they would
    /// continue as a second cluster.
    async fn refuse_if_others_have_quorum(
        &self,
        here: &LocalData,
        scratch: &Path,
        (node, authority): (NodeId, &Credentials),
        responses: &PeerResponses,
    ) -> Result<(), RestoreError> {
        let check = |members: &[Member], responses: &PeerResponses| {
            reset_flag::check_others(node, members, &responses.keys().copied().collect())
        };
        let own = here.identity.map(|identity| identity.cluster.get());
        if own == Some(authority.cluster) && !here.members.is_empty() {
            return Ok(check(&here.members, responses)?);
        }
        for membership in responses.values().filter_map(|response| response.membership.as_ref()) {
            check(&start_check::members(membership), responses)?;
        }
        // Also check the cluster that this server leaves for the backup's.
        if let Some(own) = here.authority.as_ref().filter(|own| own.cluster != authority.cluster) {
            let mut history = here.history.clone();
            let responses =
                PeerClient::new(self.env, scratch, node, own).await?.query(&mut history).await;
            check(&here.members, &responses)?;
        }
        Ok(())
    }
}

/// Finishes any operation that a power cut has interrupted, as a start would.
async fn finish_interrupted(env: &Env, dir: &Path) -> Result<(), ConversionError> {
    replace_files::finish(env, dir).await?;
    join::undo_unfinished(env, dir).await?;
    if leave_cluster::has_begun(env, dir)? {
        leave_cluster::leave(env, dir, ReplacementSource::Backup).await?;
    }
    Ok(())
}

async fn new_authority(env: &Env, scratch: &Path) -> Result<Credentials, RestoreError> {
    let Identity { cluster, node, .. } = Identity::random(env);
    let (tls, names) = (scratch.join(TLS), Names::loopback());
    let (pki, _issued) =
        Pki::establish(env, &tls, CertificateOwner { cluster, node }, &names).await?;
    Ok(Credentials {
        cluster: cluster.get(),
        authority_pem: pki.authority_pem().to_owned().into(),
        authority_key_pem: pki.authority_key_pem()?.unwrap_or_default().into(),
        ..Credentials::default()
    })
}

fn token_note(here: &LocalData, backup: &LoadedBackup, password: &Password) -> &'static str {
    if matches!(backup.secrets, BackupSecrets::OfK3s(None)) {
        "; K3s' data in it is encrypted with a token that is not known here, and K3s needs that \
         token"
    } else if here.password.as_ref().is_some_and(|before| !before.equals(password)) {
        "; the cluster now has the token from the time of the backup"
    } else {
        ""
    }
}
