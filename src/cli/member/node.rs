//! The steps of `member remove` that concern the member's Kubernetes Node and its volumes.
//!
//! Only a disruption budget can block the removal. Other failures are reported and ignored, because
//! the Kubernetes API may be down precisely because of this member.

use std::io::{self, Write};

use crate::cli::admin::AdminError;
use k3s_server_base::types::NodeId;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_k3s::K3sPaths;
use k3s_server_k3s::node_sync::departure::{DRAIN_LIMIT, DepartingNode};
use k3s_server_k3s::node_sync::drain::DrainError;
use k3s_server_k3s::node_sync::volumes;
use k3s_server_k3s::service::kubectl::Kubectl;
use k3s_server_k3s::token::store::TokenStore as _;

/// The member's Kubernetes Node, if it exists and this board can access it.
pub(super) struct NodeOfMember(Option<DepartingNode>);

impl NodeOfMember {
    /// Finds the Node and prints the local volumes that would be lost with it. `name` is the
    /// member's name, if that is unique.
    pub(super) async fn find(
        connection: &ClientTarget,
        member: NodeId,
        name: Option<&str>,
        out: &mut dyn Write,
    ) -> io::Result<Self> {
        let found = match Kubectl::on(connection, &K3sPaths::default()) {
            Some(kubectl) => DepartingNode::find(kubectl, member, name),
            None if connection.read_tokens().await.is_ok_and(|seen| seen.bootstrap.is_empty()) => {
                Ok(None)
            }
            None => Err(io::Error::other(
                "draining requires root, on a server whose K3s is managed by k3s-server",
            )),
        };
        if let Err(error) = &found {
            writeln!(out, "cannot drain the member's Node from this host: {error}")?;
        }
        let found = found.ok().flatten();
        let node = found.as_ref().map(|found| &*found.node).or(name);
        match volumes::fetch(connection).await {
            Ok(all) => {
                let lost: Vec<_> = all.iter().filter(|one| Some(&*one.node) == node).collect();
                if !lost.is_empty() {
                    writeln!(
                        out,
                        "these volumes exist only on that board; `k3s-server volume restore CLAIM --to NODE` moves those that have a copy:"
                    )?;
                }
                for volume in lost {
                    writeln!(out, "  {volume} in {}", volume.path.escape_debug())?;
                }
            }
            Err(error) => writeln!(out, "cannot list the member's volumes: {error}")?,
        }
        Ok(Self(found))
    }

    /// Labels the Node before the member is removed, and drains it if `drains` is set.
    pub(super) fn prepare(
        &self,
        drains: bool,
        ignores_budgets: bool,
        out: &mut dyn Write,
    ) -> Result<(), AdminError> {
        let Some(departure) = &self.0 else { return Ok(()) };
        let node = &departure.node;
        if let Err(error) = departure.mark() {
            writeln!(out, "cannot label the Node {node}: {error}")?;
        }
        if !drains {
            return Ok(());
        }
        writeln!(out, "draining the Node {node}, for at most {} s", DRAIN_LIMIT.as_secs())?;
        out.flush()?;
        let progress =
            &mut |waits: &str| drop(writeln!(out, "  {waits}").and_then(|()| out.flush()));
        match departure.drain(ignores_budgets, progress) {
            Ok(()) => Ok(()),
            Err(error @ DrainError::Budget { .. }) => {
                self.undo_cordon(out)?;
                let way = "use --ignore-budgets to stop its pods anyway";
                Err(AdminError::Refused(format!("nothing was removed: {error}; {way}")))
            }
            Err(error) => Ok(writeln!(
                out,
                "the drain did not finish, so the remaining pods stop when the member is \
                     removed: {error}"
            )?),
        }
    }

    /// Undoes [`Self::prepare`] after a failed removal.
    pub(super) fn undo_cordon(&self, out: &mut dyn Write) -> io::Result<()> {
        match self.0.as_ref().map(|departure| (&departure.node, departure.undo_cordon())) {
            Some((node, Err(error))) => {
                writeln!(out, "the Node {node} may still be cordoned: {error}")
            }
            Some((_, Ok(()))) | None => Ok(()),
        }
    }

    /// Deletes the Node after the removal. If the removed member is this board (`is_own`), its K3s
    /// has lost its datastore, so the other servers delete the Node.
    pub(super) fn finish(&self, is_own: bool, out: &mut dyn Write) -> io::Result<()> {
        let Some(departure) = &self.0 else { return Ok(()) };
        let node = &departure.node;
        if !is_own && departure.delete().is_ok() {
            writeln!(
                out,
                "deleted the Node {node}; Kubernetes lists it until its cleanup has finished"
            )?;
        } else {
            writeln!(out, "the other servers will delete the Node {node}")?;
        }
        writeln!(out, "the board stops K3s and its containers as soon as it learns of the removal")
    }
}
