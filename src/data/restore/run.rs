//! The steps of a restore in their order, and what is said of it.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use crate::recovery::leave_cluster::{self, Successor};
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

use super::backup::{self, Backup, RestoreRequest, Secrets};
use super::cluster::{self, Cluster};
use super::error::RestoreError;
use super::former::ReplacedHistory;
use super::here::Here;
use super::others::{Answers, Others};
use super::replace_files;
use crate::data_dir::LockedDataDir;
use crate::import::convert::{Summary, TargetNode};
use crate::import::source::ImportSource;
use crate::import::{ImportError, ImportProgress, stage};

/// Room that a node needs beside its state: its log, and the ballast.
const ROOM_BESIDE: u64 = 96 << 20;

/// `cluster-reset-restore-path`: as in K3s, the operator sees to the other servers. Returns what to
/// tell the operator.
pub async fn as_reset(config: &Config, env: &Env, named: &Path) -> Result<String, RestoreError> {
    let dir = &config.db_dir;
    reset_flag::check(env, dir)?;
    let request = RestoreRequest::open(config, env, named).await?;
    let restore = Restore { config, env, request: &request, reach: Reach::Alone };
    let done = restore.run(&mut |progress| tracing::info!("{progress}")).await?;
    reset_flag::done(env, dir).await?;
    Ok(format!("{}. {}", done.in_words(), reset_flag::guidance(&done.left, dir)))
}

/// Whom a restore is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// K3s' flags: this server, and the operator sees to the others.
    Alone,
    /// `k3s-server restore`: the servers that it reaches follow.
    All,
    /// A new cluster, which no server of the backup's takes for its own.
    Trial,
}

/// `k3s-server restore`. Returns what to tell the operator.
pub async fn replace(
    config: &Config,
    env: &Env,
    (request, reach): (&RestoreRequest, Reach),
    progress: &mut dyn FnMut(ImportProgress),
) -> Result<String, RestoreError> {
    let done = Restore { config, env, request, reach }.run(progress).await?;
    Ok(format!("{}{}", done.in_words(), done.others))
}

/// What [`replace`] would do, or why it would not. May be asked while the server runs.
pub async fn preview(
    config: &Config,
    env: &Env,
    (request, reach): (&RestoreRequest, Reach),
) -> Result<String, RestoreError> {
    backup::apart(env, async |scratch| {
        let backup = Backup::read(config, env, request, scratch).await?;
        backup.check(config, true)?;
        check_room(env, &config.db_dir, &backup)?;
        let here = Here::glance(env, &config.db_dir)?;
        let server = server(config, here.identity.map(|one| one.node).unwrap_or_default());
        let (authority, mut former) = succeed(config, &here, &backup, &server, reach)?;
        let mut answers = Answers::new();
        if let Some(authority) = &authority {
            // Not as this server, which is asked too.
            let others = Others::new(env, scratch, identity::random_node(env), authority).await?;
            answers = others.ask(&mut former).await;
            others.announce(&server.name, &former, &answers).await?;
        }
        let (name, left) = (&server.name, former.left(&server));
        let effect = if reach == Reach::Trial {
            format!("It becomes a cluster of its own on {name}, with a new id and CA. Its K3s runs the backup's pods and jobs.")
        } else {
            let others = if left.is_empty() { String::new() } else { format!(", {}", names(&left)) };
            format!("It takes the place of the data on {name}{others}. Every write since the backup is taken back, and K3s restarts.")
        };
        let others = about_others(&left, &former, &answers, &backup);
        Ok(format!("{}: {}\n{effect}{others}", backup.path.display(), backup.in_words()))
    })
    .await
}

/// A line for each thing that becomes of other servers.
fn about_others(
    left: &[Member],
    former: &ReplacedHistory,
    answers: &Answers,
    backup: &Backup,
) -> String {
    let needed = backup.bytes + ROOM_BESIDE;
    let fate = |one: &Member| match answers.get(&one.id) {
        None => {
            "not reached; each follows when it is back, unless it has a quorum without this server"
                .to_owned()
        }
        Some(_) if !former.has_agreed(one.id) => {
            "on another side of a reset, and go on with their data".to_owned()
        }
        Some(answer) if answer.resets.is_none() => {
            "to follow only once they are upgraded".to_owned()
        }
        Some(answer) if answer.self_.is_some() && answer.free_bytes < needed => format!(
            "to follow only with room for {} MiB beside their old data, which `k3s-server aside delete` there removes",
            needed >> 20
        ),
        Some(_) => "to follow as soon as they reach this server".to_owned(),
    };
    let mut fates = BTreeMap::<String, Vec<&Member>>::new();
    left.iter().for_each(|one| fates.entry(fate(one)).or_default().push(one));
    fates.into_iter().map(|(fate, all)| ["\n", &fate, ": ", &names(all)].concat()).collect()
}

fn names<'a>(members: impl IntoIterator<Item = &'a Member>) -> String {
    let name = |one: &Member| format!("{} ({})", one.name, one.peer_urls.join(", "));
    members.into_iter().map(name).collect::<Vec<_>>().join(", ")
}

fn server(config: &Config, id: NodeId) -> Member {
    Member { id, name: config.node_name.clone(), ..Member::default() }
}

fn check_room(env: &Env, dir: &Path, backup: &Backup) -> Result<(), RestoreError> {
    let needed = backup.bytes.saturating_mul(2) + ROOM_BESIDE;
    let existing = dir.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."));
    let free = env.disk.free_bytes(existing).map_err(RestoreError::io(dir))?;
    if free < needed {
        return Err(ImportError::Room { path: dir.to_owned(), needed, free }.into());
    }
    Ok(())
}

/// The authority that goes on, unless a new one is needed, and what is known of its cluster here.
fn succeed(
    config: &Config,
    here: &Here,
    backup: &Backup,
    server: &Member,
    reach: Reach,
) -> Result<(Option<Credentials>, ReplacedHistory), RestoreError> {
    if reach == Reach::Trial {
        return check_spare(config, here, server).map(|()| (None, here.former.revision_only()));
    }
    let origin = backup.database.origin();
    let of_backup = match &backup.secrets {
        Secrets::Authority(opened) => opened.as_ref().map(|(_, authority)| authority.clone()),
        Secrets::None | Secrets::OfK3s(_) => None,
    };
    let id = |authority: &Option<Credentials>| Some(ClusterId::new(authority.as_ref()?.cluster));
    // A damaged card may have lost the authority that the backup brings back.
    let own = here.identity.map(|identity| identity.cluster);
    let own = own.filter(|own| here.authority.is_some() || Some(*own) == id(&of_backup));
    let has_followers = reach == Reach::All && !here.former.left(server).is_empty();
    let (authority, mut former) = match cluster::choose(own, id(&of_backup), has_followers) {
        Cluster::Both => (of_backup, here.former.clone()),
        Cluster::Own => (here.authority.clone(), here.former.clone()),
        Cluster::OfBackup => (of_backup, here.former.revision_only()),
        Cluster::New => (None, here.former.revision_only()),
    };
    if let Some(origin) = origin.filter(|origin| Some(origin.cluster) == id(&authority)) {
        former.add_backup(backup.database.members(), &origin.records)?;
    }
    Ok((authority, former))
}

fn check_spare(config: &Config, here: &Here, server: &Member) -> Result<(), RestoreError> {
    let peers = here.members.iter().filter(|one| one.id != server.id);
    let found = match (names(peers), &config.start) {
        (peers, _) if !peers.is_empty() => format!("this one is in a cluster with {peers}"),
        (_, StartMode::Join(_)) => "the file of this one has `server`".to_owned(),
        _ if config.cluster_address.is_some() => {
            "the file of this one has `cluster-address`".to_owned()
        }
        _ => return Ok(()),
    };
    Err(RestoreError::NoSpare(found))
}

/// Deletes what the servers of the backup's cluster had agreed on, such as their address.
fn without_records() -> Command {
    let (key, range_end) = ("/k3s-server/".into(), "/k3s-server0".into());
    Command::DeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false })
}

/// What came of a backup.
struct Done {
    path: PathBuf,
    summary: Summary,
    aside: Option<PathBuf>,
    left: Vec<Member>,
    /// What becomes of them.
    others: String,
    /// What the operator must know about the token.
    token: &'static str,
}

impl Done {
    fn in_words(&self) -> String {
        let Summary { keys, revision, .. } = self.summary;
        let aside =
            self.aside.as_ref().map(|path| format!("; what was here is in {}", path.display()));
        let (path, aside) = (self.path.display(), aside.unwrap_or_default());
        format!("{keys} keys are back from {path}, at revision {revision}{aside}{}", self.token)
    }
}

struct Restore<'a> {
    config: &'a Config,
    env: &'a Env,
    request: &'a RestoreRequest,
    reach: Reach,
}

impl Restore<'_> {
    async fn run(&self, progress: &mut dyn FnMut(ImportProgress)) -> Result<Done, RestoreError> {
        let (env, dir) = (self.env, &self.config.db_dir);
        let (was_there, was_empty) =
            (dir.exists(), env.disk.list(dir).unwrap_or_default().is_empty());
        let locked = LockedDataDir::take(env, dir)?;
        finish_others(env, dir).await?;
        let here = Here::read(self.config, env, locked).await?;
        let _locked = LockedDataDir::take(env, dir)?;
        let prepared = self.prepare(&here, progress).await;
        if prepared.is_err() {
            // The error that led here is the one to tell.
            drop(replace_files::remove_scratch(dir));
            if was_empty {
                drop(env.disk.remove(&dir.join(LOCK)));
            }
            if !was_there {
                drop(fs::remove_dir(dir));
            }
        }
        let done = prepared?;
        for password in here.password.iter().chain(&self.request.given) {
            // The configuration may have it, and so may a later backup.
            token::remember(env, dir, password).await.map_err(RestoreError::io(dir))?;
        }
        Ok(Done { aside: replace_files::replace(env, dir).await?, ..done })
    }

    /// Everything that may be refused or fail without a trace.
    async fn prepare(
        &self,
        here: &Here,
        progress: &mut dyn FnMut(ImportProgress),
    ) -> Result<Done, RestoreError> {
        let Self { config, env, request, reach } = *self;
        let scratch = replace_files::scratch(env, &config.db_dir)?;
        let mut backup = Backup::read(config, env, request, &scratch).await?;
        let is_new = here.identity.is_none() && request.given.is_some();
        backup.check(config, reach != Reach::Alone || is_new)?;
        check_room(env, &config.db_dir, &backup)?;
        let node = here.identity.map_or_else(|| identity::random_node(env), |one| one.node);
        let (authority, mut former) = succeed(config, here, &backup, &server(config, node), reach)?;
        let authority = match authority {
            Some(authority) => authority,
            None => new_authority(env, &scratch).await?,
        };
        let others = Others::new(env, &scratch, node, &authority).await?;
        let answers = others.ask(&mut former).await;
        match reach {
            Reach::Alone => {
                self.refuse_beside_quorum(here, &scratch, (node, &authority), &answers).await?
            }
            Reach::All => others.announce(&config.node_name, &former, &answers).await?,
            Reach::Trial => {}
        }
        drop(others);
        let identity = next_identity(env, here, ClusterId::new(authority.cluster), &former);
        let server = server(config, identity.node);
        let password = backup.password().or(here.password.as_ref()).or(request.given.as_ref());
        let password = password.cloned().unwrap_or_else(|| Password::random(env));
        let hash = AuthorityHash::of(&authority.authority_pem);
        let token = rotation::seal(&*env.entropy, &authority.authority_key_pem, hash, &password);
        let (id, token) = (env.entropy.next_u64(), token.into());
        let (calls, at_millis) = (reach == Reach::All, unix_millis(env.clock.wall()));
        let record = Reset { id, restored: true, calls, at_millis, token, ..Reset::default() };
        let mut succession = former.succession(&server, record);
        succession.left.extend((reach == Reach::Trial).then(without_records));
        let heir = TargetNode { identity, name: &server.name, succession: Some(&succession) };
        let heir = (&heir, stage::Credentials::new(&authority, &password));
        let source = (&*backup.path, &mut backup.database as &mut dyn ImportSource);
        let summary = replace_files::prepare(env, &config.db_dir, source, heir, progress).await?;
        let token = about_token(here, &backup, &password);
        let left = former.left(&server);
        let others = about_others(&left, &former, &answers, &backup);
        Ok(Done { path: backup.path, summary, aside: None, left, others, token })
    }

    /// Servers that do not follow would go on as a second cluster.
    async fn refuse_beside_quorum(
        &self,
        here: &Here,
        scratch: &Path,
        (node, authority): (NodeId, &Credentials),
        answers: &Answers,
    ) -> Result<(), RestoreError> {
        let check = |members: &[Member], answers: &Answers| {
            reset_flag::check_others(node, members, &answers.keys().copied().collect())
        };
        let own = here.identity.map(|identity| identity.cluster.get());
        if own == Some(authority.cluster) && !here.members.is_empty() {
            return Ok(check(&here.members, answers)?);
        }
        for membership in answers.values().filter_map(|answer| answer.membership.as_ref()) {
            check(&start_check::members(membership), answers)?;
        }
        // The cluster that this server leaves for the backup's.
        if let Some(own) = here.authority.as_ref().filter(|own| own.cluster != authority.cluster) {
            let mut former = here.former.clone();
            let answers = Others::new(self.env, scratch, node, own).await?.ask(&mut former).await;
            check(&here.members, &answers)?;
        }
        Ok(())
    }
}

/// Brings to an end what a power cut has interrupted here, as a start would.
async fn finish_others(env: &Env, dir: &Path) -> Result<(), ImportError> {
    replace_files::finish(env, dir).await?;
    join::undo_unfinished(env, dir).await?;
    if leave_cluster::has_begun(env, dir)? {
        leave_cluster::leave(env, dir, Successor::Backup).await?;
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

/// The server keeps its id where it can: the others know where to find that one.
fn next_identity(env: &Env, here: &Here, cluster: ClusterId, former: &ReplacedHistory) -> Identity {
    let stays =
        |own: &Identity| here.is_intact && own.cluster == cluster && !former.has_left(own.node);
    match here.identity.filter(stays) {
        Some(own) => Identity { epoch: own.epoch + 1, phase: MembershipPhase::Founding, ..own },
        None => Identity {
            cluster,
            node: identity::random_node(env),
            epoch: 0,
            phase: MembershipPhase::Founding,
        },
    }
}

fn about_token(here: &Here, backup: &Backup, password: &Password) -> &'static str {
    if matches!(backup.secrets, Secrets::OfK3s(None)) {
        "; K3s' data in it is encrypted with a token that is not known here, and K3s needs that one"
    } else if here.password.as_ref().is_some_and(|before| !before.equals(password)) {
        "; the cluster has the token of the backup's time again"
    } else {
        ""
    }
}
