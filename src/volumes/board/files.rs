//! Implements `volume files` and `volume get`, which read a copy in the operator's own process.
//!
//! They are no job of a board, so they wait for none. Their sessions only read, and end no other.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use super::client::{JobLink, StoreClient};
use super::destination::Destination;
use super::open_generation::OpenGeneration;
use super::restic::{ListingDepth, Restic};
use crate::board::instant::ListedNode;
use crate::model::failure::{Context as _, Result, VolumeFailure, VolumeFailureKind};
use crate::model::generations::{self, ResticSnapshot};
use crate::model::protocol::{SessionRequest, VolumeJob};
use crate::model::records::BackupTarget;
use crate::model::secrets;
use crate::model::state::{NO_NODE, Volume, VolumeClusterState};
use crate::rules::choice::{Candidate, Source};
use crate::rules::restore::search::FileQuery;
use k3s_server_appliance::boards;
use k3s_server_appliance::boards::volume_jobs::{AgentRequest, UnreachableStores};
use k3s_server_base::env::host;
use k3s_server_cluster::client::ClientTarget;

/// The cluster's copies, as the server that runs the command can read them.
pub struct CopyReader {
    state: VolumeClusterState,
    credentials: AgentRequest,
}

/// A path in the newest generation that has it.
pub struct FoundPath {
    pub generation: Candidate,
    /// The entries of a directory by their names, or else the one entry at the path.
    pub entries: BTreeMap<String, ListedNode>,
}

/// A repository with a session.
struct OpenRepository {
    restic: Restic,
    snapshots: Vec<ResticSnapshot>,
}

/// One search through the repositories of a claim.
struct Search<'a> {
    state: &'a VolumeClusterState,
    client: StoreClient,
    /// The result of opening each repository, by its name and its target.
    repositories: BTreeMap<(String, String), Result<OpenRepository>>,
    scratch: ScratchDirectory,
}

/// A private directory for the stores' certificates, which is removed with this value.
struct ScratchDirectory(PathBuf);

impl ScratchDirectory {
    fn create() -> Result<Self> {
        let name = format!("k3s-server-{:016x}", host::env().entropy.next_u64());
        let path = std::env::temp_dir().join(name);
        DirBuilder::new().mode(0o700).create(&path).cannot(format!("create {}", path.display()))?;
        Ok(Self(path))
    }
}

impl Drop for ScratchDirectory {
    fn drop(&mut self) {
        fs::remove_dir_all(&self.0).unwrap_or_default();
    }
}

impl CopyReader {
    /// Reads the records through a server, which needs a quorum.
    pub async fn new(datastore: &ClientTarget) -> Result<Self> {
        let state = VolumeClusterState::read(datastore).await?;
        state.policy()?;
        let servers = boards::fetch_reports(datastore).await.cannot("read the servers' reports")?;
        let local = servers.iter().find(|server| server.is_own);
        let local = local.ok_or("it is no member yet").cannot("identify this server")?;
        Ok(Self { state, credentials: secrets::credentials_of_server(datastore, local, &servers)? })
    }

    /// Lists a path. `print` receives a line about each newer generation that lacks it.
    pub fn list(&self, query: &FileQuery, print: &mut dyn FnMut(&str)) -> Result<FoundPath> {
        let generations = query.generations(&self.state)?;
        Search::start(self)?.find(query, &generations, print)
    }

    /// Restores a path below a new or empty directory, and returns the generation that it is from.
    pub fn get(
        &self,
        query: &FileQuery,
        into: &Path,
        print: &mut dyn FnMut(&str),
    ) -> Result<Candidate> {
        let generations = query.generations(&self.state)?;
        let destination = Destination::check(into, self.local_volumes())?;

        let mut search = Search::start(self)?;
        let found = search.find(query, &generations, print)?.generation;
        print(&format!("reading {found}"));
        destination.fill(&search.open(&found)?, &query.path, print).map_err(with_fix)?;
        Ok(found)
    }

    /// Returns the volumes that a pod on this board can mount.
    fn local_volumes(&self) -> impl Iterator<Item = &Volume> {
        self.state.volumes.values().filter(|volume| {
            let board = self.state.board_of(&volume.node);
            volume.node == NO_NODE || board.is_some_and(|it| it.name == self.credentials.board)
        })
    }
}

impl<'a> Search<'a> {
    fn start(reader: &'a CopyReader) -> Result<Self> {
        let scratch = ScratchDirectory::create()?;
        // The command reports a failure itself, so the agent's note for the daemon stays untouched.
        let unreachable = UnreachableStores::beside(&scratch.0.join("daemon"));
        let client = StoreClient::connect(reader.credentials.clone(), &unreachable, &scratch.0)?;
        Ok(Self { state: &reader.state, client, repositories: BTreeMap::new(), scratch })
    }

    /// Returns the path in the first of these generations that has it.
    fn find(
        &mut self,
        query: &FileQuery,
        generations: &[Candidate],
        print: &mut dyn FnMut(&str),
    ) -> Result<FoundPath> {
        let mut searched = Vec::new();
        let mut unread = Vec::new();
        for generation in generations {
            match self.entries(generation, query) {
                Ok(Some(entries)) => {
                    return Ok(FoundPath { generation: generation.clone(), entries });
                }
                Ok(None) => {
                    print(&format!("it is not in {generation}"));
                    searched.push(generation);
                }
                Err(failure) if failure.kind == VolumeFailureKind::NotInstalled => {
                    return Err(failure.with_fix("run `apt install restic bubblewrap`"));
                }
                Err(failure) => {
                    print(&format!("cannot read {generation}: {failure}"));
                    unread.push((generation, with_fix(failure)));
                }
            }
        }
        Err(query.not_found(self.state, &searched, &unread))
    }

    /// Returns [`FoundPath::entries`] for a generation, or `None` if it lacks the path.
    fn entries(
        &mut self,
        generation: &Candidate,
        query: &FileQuery,
    ) -> Result<Option<BTreeMap<String, ListedNode>>> {
        let mut nodes = BTreeMap::new();
        self.open(generation)?.list(&query.path, ListingDepth::Entries, &mut |node| {
            nodes.insert(node.path.clone(), node);
        })?;

        let path = query.path.in_snapshot();
        let Some(top) = nodes.remove(&path) else { return Ok(None) };
        let entries = if top.is_directory() { nodes.into_values().collect() } else { vec![top] };
        Ok(Some(entries.into_iter().map(|node| (node.name().to_owned(), node)).collect()))
    }

    fn open(&mut self, candidate: &Candidate) -> Result<OpenGeneration<'_>> {
        let Source::Generation { target, .. } = &candidate.source else {
            return Err(VolumeFailure::other("it is a directory, and no generation"));
        };
        if let Some(obstacle) = &candidate.obstacle {
            return Err(VolumeFailure::other(obstacle));
        }

        let key = (candidate.volume.clone(), target.to_string());
        if !self.repositories.contains_key(&key) {
            let opened = self.open_repository(&candidate.volume, target);
            self.repositories.insert(key.clone(), opened);
        }
        let opened = self.repositories[&key].as_ref().map_err(VolumeFailure::clone)?;

        let OpenRepository { restic, snapshots } = opened;
        let mut complete = generations::complete(snapshots).into_iter();
        let stored = complete.find(|stored| stored.generation.id == candidate.id);
        let gone = || VolumeFailureKind::Outdated.because(format!("{target} no longer has it"));
        Ok(OpenGeneration { restic, snapshots, stored: stored.ok_or_else(gone)? })
    }

    fn open_repository(&self, name: &str, target: &BackupTarget) -> Result<OpenRepository> {
        let store = Some(self.state.store_of(target)?);
        let job = VolumeJob { volume: name.to_owned(), store, ..VolumeJob::default() };
        let link = JobLink { client: &self.client, job: &job, scratch: &self.scratch.0 };

        let command = Some(host::env().entropy.next_u64());
        let request = SessionRequest { command, ..SessionRequest::reading(name, target) };
        let restic = Restic::open(&link, &request).map_err(|failure| {
            if failure.fix.is_some() {
                return failure;
            }
            // A store at `OLDEST_PEER` refuses the sessions of commands.
            failure.with_fix("check in `k3s-server status` that all servers run, with this release")
        })?;
        let snapshots = restic.snapshots()?;
        Ok(OpenRepository { restic, snapshots })
    }
}

/// Adds the fix of a failed read. A pruning may have rewritten the pack that seems to be missing.
fn with_fix(failure: VolumeFailure) -> VolumeFailure {
    if failure.kind != VolumeFailureKind::Damaged {
        return failure;
    }
    failure.with_fix(
        "repeat the command, because a backup may have changed the repository meanwhile; if it \
         fails again, choose another generation with --at",
    )
}
