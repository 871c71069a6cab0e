//! What `member remove` does and says about the member's Node and its volumes.
//!
//! Only a disruption budget keeps a member from being removed: the Kubernetes API may be down
//! because of it.

use std::io::{self, Write};

use crate::cli::admin::AdminError;
use k3s_server_base::types::NodeId;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_k3s::K3sPaths;
use k3s_server_k3s::kubectl::Kubectl;
use k3s_server_k3s::node_sync::departure::{DRAIN_LIMIT, Departure};
use k3s_server_k3s::node_sync::drain::DrainError;
use k3s_server_k3s::node_sync::volumes;
use k3s_server_k3s::token::store::Tokens as _;

/// The Node, where this board can reach it.
pub(super) struct NodeOfMember(Option<Departure>);

impl NodeOfMember {
    /// Looks for it, and names what is lost with it. `name` is the member's, if no other has it.
    pub(super) async fn find(
        connection: &ClientTarget,
        member: NodeId,
        name: Option<&str>,
        out: &mut dyn Write,
    ) -> io::Result<Self> {
        let found = match Kubectl::on(connection, &K3sPaths::default()) {
            Some(kubectl) => Departure::find(kubectl, member, name),
            None if connection.look().await.is_ok_and(|seen| seen.bootstrap.is_empty()) => Ok(None),
            None => Err(io::Error::other("that takes root, on a server whose K3s k3s-server runs")),
        };
        if let Err(error) = &found {
            writeln!(out, "its Node cannot be drained from here: {error}")?;
        }
        let found = found.ok().flatten();
        let node = found.as_ref().map(|found| &*found.node).or(name);
        match volumes::ask(connection).await {
            Ok(all) => {
                let lost: Vec<_> = all.iter().filter(|one| Some(&*one.node) == node).collect();
                if !lost.is_empty() {
                    writeln!(out, "these volumes have no copy, and their pods cannot move:")?;
                }
                for volume in lost {
                    writeln!(out, "  {volume} in {}", volume.path.escape_debug())?;
                }
            }
            Err(error) => writeln!(out, "its volumes cannot be listed: {error}")?,
        }
        Ok(Self(found))
    }

    /// Before the removal.
    pub(super) fn prepare(
        &self,
        drains: bool,
        ignores_budgets: bool,
        out: &mut dyn Write,
    ) -> Result<(), AdminError> {
        let Some(departure) = &self.0 else { return Ok(()) };
        let node = &departure.node;
        if let Err(error) = departure.mark() {
            writeln!(out, "the Node {node} cannot be labelled: {error}")?;
        }
        if !drains {
            return Ok(());
        }
        writeln!(out, "draining the Node {node}, for {} s at most", DRAIN_LIMIT.as_secs())?;
        out.flush()?;
        let progress =
            &mut |waits: &str| drop(writeln!(out, "  {waits}").and_then(|()| out.flush()));
        match departure.drain(ignores_budgets, progress) {
            Ok(()) => Ok(()),
            Err(error @ DrainError::Budget { .. }) => {
                self.take_back(out)?;
                let way = "with --ignore-budgets its pods end all the same";
                Err(AdminError::Refused(format!("nothing was removed: {error}; {way}")))
            }
            Err(error) => {
                Ok(writeln!(out, "the pods that are left end with the removal: {error}")?)
            }
        }
    }

    /// After a removal that failed.
    pub(super) fn take_back(&self, out: &mut dyn Write) -> io::Result<()> {
        match self.0.as_ref().map(|departure| (&departure.node, departure.take_back())) {
            Some((node, Err(error))) => writeln!(out, "the Node {node} may be cordoned: {error}"),
            Some((_, Ok(()))) | None => Ok(()),
        }
    }

    /// After the removal. `is_own`: this board's K3s has lost its datastore with it.
    pub(super) fn finish(&self, is_own: bool, out: &mut dyn Write) -> io::Result<()> {
        let Some(departure) = &self.0 else { return Ok(()) };
        let node = &departure.node;
        if !is_own && departure.delete().is_ok() {
            writeln!(
                out,
                "the Node {node} is deleted; Kubernetes lists it until it has cleaned up"
            )?;
        } else {
            writeln!(out, "the other servers delete the Node {node}")?;
        }
        writeln!(out, "its board stops K3s and its containers as soon as it hears of the removal")
    }
}
