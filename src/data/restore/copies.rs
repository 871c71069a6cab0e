//! Compares a quarantine directory with the data that all servers have quarantined, before it is
//! restored or deleted.
//!
//! The servers stop at different moments during a restore, and some may have been offline before
//! it. Their directories therefore end with different writes, and only the newest has them all.

use std::collections::BTreeMap;
use std::path::Path;

use k3s_server_base::env::Env;
use k3s_server_base::proto::node::{Inventory, InventoryRequest, QuarantinedData};
use k3s_server_base::types::NodeId;
use k3s_server_cluster::split_brain::inventory::{Recency, recency};
use k3s_server_cluster::split_brain::sides;
use k3s_server_cluster::{identity, known_resets};
use k3s_server_raft::Member;
use k3s_server_settings::config::Config;

use super::backup::with_scratch_dir;
use super::error::RestoreError;
use super::local_data::LocalData;
use super::peer_client::PeerClient;
use super::probing::PeerResponses;
use crate::recovery::diverged_writes::{self, Reference};
use crate::recovery::{inventory, quarantined};

/// The quarantined data of this server and of the servers that have described theirs.
#[derive(Debug, Default)]
pub(super) struct Copies {
    /// Each directory, with the name of its server.
    all: Vec<(String, QuarantinedData)>,
    /// The names of the servers that have not described their directories.
    pub(super) not_asked: Vec<String>,
}

impl Copies {
    /// Reads this server's directories, and adds those in the inventories of `others`.
    pub(super) async fn collect(
        config: &Config,
        env: &Env,
        scratch: &Path,
        others: &[Member],
        mut inventories: BTreeMap<NodeId, Inventory>,
    ) -> Self {
        let mut copies = Self::default();
        for one in quarantined::list(&config.db_dir).unwrap_or_default() {
            let data = inventory::describe(env, &config.db_dir.join(one.name), scratch).await;
            copies.all.extend(data.map(|data| (config.node_name.clone(), data)));
        }
        for Member { id, name, .. } in others {
            match inventories.remove(id) {
                Some(found) => {
                    copies.all.extend(found.quarantined.into_iter().map(|one| (name.clone(), one)));
                }
                None => copies.not_asked.push(name.clone()),
            }
        }
        copies
    }

    /// Adds the data of servers that hold an order and have not quarantined it yet. Their responses
    /// have no digest, so the revision tells whether they differ from `data`.
    pub(super) fn add_waiting(
        &mut self,
        data: &QuarantinedData,
        others: &[Member],
        responses: &PeerResponses,
    ) {
        for server in others {
            let Some(reply) = responses.get(&server.id) else { continue };
            if !reply.yields || reply.revision == data.revision {
                continue;
            }

            let waiting = QuarantinedData {
                cluster: data.cluster,
                side: sides::id(reply),
                last: reply.last,
                revision: reply.revision,
                // Any value serves that differs from the digest of `data`.
                digest: !data.digest,
                ..Default::default()
            };
            self.all.push((server.name.clone(), waiting));
        }
    }

    /// Returns the newest data that continues `data`, with the name of its server.
    fn newer_than(&self, data: &QuarantinedData) -> Option<&(String, QuarantinedData)> {
        let newer = self.all.iter().filter(|(_, other)| recency(data, other) == Recency::Older);
        newer.max_by_key(|(_, other)| other.last.map(|last| (last.term, last.index)))
    }

    /// Fails if a server has data that continues `data`.
    pub(super) fn refuse_if_older(&self, data: &QuarantinedData) -> Result<(), RestoreError> {
        let Some((server, newer)) = self.newer_than(data).cloned() else { return Ok(()) };
        let name = data.name.clone();
        let revision = data.revision;
        Err(RestoreError::NewerData { name, revision, server, newer: Box::new(newer) })
    }

    /// Returns another directory that has the writes of `data`. `present` is the id of the side
    /// that this server is on.
    fn other_copy(&self, data: &QuarantinedData, present: Option<u64>) -> OtherCopy {
        let same = self.all.iter().find(|(_, other)| recency(data, other) == Recency::Same);
        // Data that left the present side without a restore is an old image, whose last writes no
        // other server has had.
        let newer = if present == Some(data.side) { None } else { self.newer_than(data) };

        match same.or(newer) {
            Some((server, other)) => {
                OtherCopy::Quarantined { server: server.clone(), name: other.name.clone() }
            }
            None => OtherCopy::None { revision: data.revision, not_asked: self.not_asked.clone() },
        }
    }
}

/// The place that still has the writes of a quarantine directory once that is deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OtherCopy {
    /// The cluster has every write.
    InCluster,
    /// Another quarantine directory has the same or newer data.
    Quarantined {
        /// The name of its server.
        server: String,
        /// The name of that directory.
        name: String,
    },
    /// No other copy of the last writes was found.
    None {
        /// The last revision in the directory.
        revision: i64,
        /// The names of the servers that could not be asked.
        not_asked: Vec<String>,
    },
    /// The directory cannot be read, for this reason.
    Unknown(String),
}

/// Returns, for each of this server's quarantine directories `names`, where else its writes are if
/// all of these directories are deleted.
pub async fn other_copies(
    config: &Config,
    env: &Env,
    names: &[&str],
) -> Result<Vec<OtherCopy>, RestoreError> {
    let dir = &config.db_dir;
    let here = LocalData::from_small_files(env, dir)?;
    let side = sides::id_of(&known_resets::load(env, dir));
    let present = here.identity.map(|identity| Reference { cluster: identity.cluster, side });
    if names.iter().all(|name| cluster_has_all_writes(env, &dir.join(name), present)) {
        return Ok(vec![OtherCopy::InCluster; names.len()]);
    }

    with_scratch_dir(env, async |scratch| {
        let mut remaining = copies_on_all_servers(config, env, scratch, here).await?;
        remaining
            .all
            .retain(|(server, data)| *server != config.node_name || !names.contains(&&*data.name));

        let mut copies = Vec::new();
        for name in names {
            let path = dir.join(name);
            copies.push(match inventory::describe(env, &path, scratch).await {
                _ if cluster_has_all_writes(env, &path, present) => OtherCopy::InCluster,
                Ok(data) => remaining.other_copy(&data, present.map(|present| present.side)),
                Err(why) => OtherCopy::Unknown(why),
            });
        }
        Ok(copies)
    })
    .await
}

fn cluster_has_all_writes(env: &Env, quarantine_dir: &Path, cluster: Option<Reference>) -> bool {
    cluster.is_some_and(|cluster| diverged_writes::has_no_own_writes(env, quarantine_dir, cluster))
}

/// Lists the quarantine directories of this server and of the servers that respond.
async fn copies_on_all_servers(
    config: &Config,
    env: &Env,
    scratch: &Path,
    here: LocalData,
) -> Result<Copies, RestoreError> {
    let mut history = here.history;
    let mut inventories = BTreeMap::new();
    if let Some(authority) = &here.authority {
        let client = PeerClient::new(env, scratch, identity::random_node(env), authority).await?;
        let responses = client.query(&mut history).await;
        let wanted =
            InventoryRequest { former_members: true, quarantined: true, last_write: false };
        inventories = client.add_inventories(&mut history, &responses, wanted).await;
    }

    let local = Member { name: config.node_name.clone(), ..Member::default() };
    Ok(Copies::collect(config, env, scratch, &history.left(&local), inventories).await)
}
