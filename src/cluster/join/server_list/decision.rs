//! Decides from the responses of the listed servers whether a server without data joins,
//! bootstraps, votes or waits. The decision does no I/O.

use std::net::SocketAddr;
use std::path::PathBuf;

use crate::join::enrol::{Enrolled, JoinError};
use k3s_server_base::proto::node::WaitingServer;
use k3s_server_settings::critical_flags::{ClusterFlags, Flag};

/// The result of querying one server.
#[derive(Debug)]
pub enum ServerState {
    /// The entry names the server that sent the query.
    Local,
    /// The server has proved the token, and has no cluster.
    Waiting(SocketAddr, WaitingServer),
    /// The server has proved the token, and has sent its cluster's credentials.
    Member(Box<Enrolled>),
    /// Nothing is known about the server's data.
    Unknown(JoinError),
}

/// The reason why a server was queried.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// The server is in `cluster-servers`.
    Listed,
    /// The key `server` names the server, or the server has looked for this one as a lost member.
    Unlisted,
    /// This server has voted for the server at that address, and has stored the vote in this file.
    Vote(PathBuf),
}

/// A queried server with its state.
#[derive(Debug)]
pub struct Observation {
    /// The server's name or address, for messages.
    pub server: String,
    pub source: Source,
    pub state: ServerState,
}

/// The next step of a server without data.
#[derive(Debug)]
pub enum ListDecision<'a> {
    /// Join the cluster of the server with this name.
    Join(&'a str, &'a Enrolled),
    /// Bootstrap the cluster.
    Bootstrap,
    /// Let this server bootstrap the cluster, and wait for it.
    Vote(SocketAddr, &'a WaitingServer),
    /// Query the servers again later.
    Wait(Wait),
}

/// The reason why a server can neither join nor bootstrap, and the fix to suggest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wait {
    pub why: String,
    pub fix: String,
}

fn wait<T>(why: String, fix: impl Into<String>) -> Result<T, Wait> {
    Err(Wait { why, fix: fix.into() })
}

/// Returns the next step of the server `local`. The listed servers come first in `seen`, in the
/// order of the list.
pub fn decide<'a>(local: &WaitingServer, seen: &'a [Observation]) -> ListDecision<'a> {
    let decided = || match cluster(seen)? {
        Some((server, enrolled)) => Ok(ListDecision::Join(server, enrolled)),
        None if local.has_import => {
            check_responses(local, seen)?;
            check_boards(local, seen)?;
            check_only_import(local, seen).map(|()| ListDecision::Bootstrap)
        }
        None => {
            check_agreement(local, seen)?;
            check_responses(local, seen)?;
            check_boards(local, seen)?;
            choose_first(local, seen)
        }
    };
    decided().unwrap_or_else(ListDecision::Wait)
}

fn waiting(seen: &[Observation]) -> impl Iterator<Item = (&Observation, &WaitingServer)> {
    seen.iter().filter_map(|one| match &one.state {
        ServerState::Waiting(_, state) => Some((one, state)),
        ServerState::Local | ServerState::Member(_) | ServerState::Unknown(_) => None,
    })
}

/// Returns a member of the only cluster that has responded.
fn cluster(seen: &[Observation]) -> Result<Option<(&str, &Enrolled)>, Wait> {
    let mut members = seen.iter().filter_map(|one| match &one.state {
        ServerState::Member(enrolled) => Some((one.server.as_str(), &**enrolled)),
        ServerState::Local | ServerState::Waiting(..) | ServerState::Unknown(_) => None,
    });
    let Some((server, enrolled)) = members.next() else { return Ok(None) };
    match members.find(|(_, other)| other.cluster != enrolled.cluster) {
        None => Ok(Some((server, enrolled))),
        Some((other, _)) => wait(
            format!("{server} and {other} belong to different clusters"),
            "run `k3s-server join` on the server whose data you do not need",
        ),
    }
}

/// Checks that no other server has imported data too. This needs no votes: a server with an import
/// prevents every other bootstrap, and is waited for while it does not respond.
fn check_only_import(local: &WaitingServer, seen: &[Observation]) -> Result<(), Wait> {
    let Some((_, other)) = waiting(seen).find(|(_, state)| state.has_import) else { return Ok(()) };
    wait(
        format!("both {} and {} have imported the data of K3s", local.name, other.name),
        "choose the server whose K3s stopped last; on the others, set `cluster-init-empty: true` \
         and restart k3s-server, and they join that server",
    )
}

/// Checks that no server has data, and that all have the same list and critical flags.
fn check_agreement(local: &WaitingServer, seen: &[Observation]) -> Result<(), Wait> {
    const SAME_FILE: &str = "put the same file on every card, and restart the boards that change";
    for state in [local].into_iter().chain(waiting(seen).map(|(_, state)| state)) {
        let name = &state.name;
        if let Some(obstacle) = &state.obstacle {
            let why = format!("{name} allows no new cluster: {}", obstacle.why);
            return wait(
                why,
                format!("on {name}: {}; or start a server of the existing cluster", obstacle.fix),
            );
        }
        if state.servers != local.servers {
            let [there, here] = [state, local].map(|one| one.servers.join(", "));
            let why = format!("cluster-servers is [{there}] on {name}, but [{here}] here");
            return wait(why, SAME_FILE);
        }
        if let Some(difference) = flag_difference(local, state) {
            return wait(difference, SAME_FILE);
        }
    }
    Ok(())
}

fn flag_difference(local: &WaitingServer, other: &WaitingServer) -> Option<String> {
    let name = &other.name;
    let (here, there) = match [local, other].map(|one| ClusterFlags::decode(&one.flags)) {
        [Ok(here), Ok(there)] => (here, there),
        [Err(error), _] | [_, Err(error)] => {
            return Some(format!("the critical flags of {name} cannot be compared: {error}"));
        }
    };
    let describe = |flag: Flag| {
        let value = |flags: &ClusterFlags| flags.value(flag).map(|it| it.to_string());
        let [there, here] = [&there, &here].map(|flags| value(flags).unwrap_or_default());
        format!("{flag} is {there} on {name}, but {here} here")
    };
    let differing = here.agrees_with(&there).err()?;
    Some(differing.into_iter().map(describe).collect::<Vec<_>>().join("; "))
}

/// Checks that every server has responded.
fn check_responses(local: &WaitingServer, seen: &[Observation]) -> Result<(), Wait> {
    let failed = seen.iter().filter_map(|one| match &one.state {
        ServerState::Unknown(error) => Some((one, error)),
        ServerState::Local | ServerState::Waiting(..) | ServerState::Member(_) => None,
    });
    let failed: Vec<_> = failed.collect();
    if let Some((_, error)) = failed.iter().find(|(_, error)| !error.is_transient()) {
        let fix = if matches!(error, JoinError::WrongPassword { .. }) {
            "give every card the same token, and restart the boards that change; \
             `k3s-server token --show` prints the token of a running cluster"
        } else {
            error.fix()
        };
        return wait(error.to_string(), fix);
    }
    match failed.as_slice() {
        [] => Ok(()),
        [(Observation { server, source: Source::Vote(file), .. }, _)] => wait(
            format!(
                "the board at {server} may have bootstrapped the cluster, and does not respond"
            ),
            format!(
                "switch that board on; if it has a new address or is gone for good, run `rm {}` \
                 on {}",
                file.display(),
                local.name
            ),
        ),
        _ => {
            let named = failed.iter().filter(|(one, _)| !matches!(one.source, Source::Vote(_)));
            let named: Vec<_> = named.map(|(one, error)| unavailable(&one.server, error)).collect();
            let fix = format!(
                "switch those boards on with the same file, and check that cluster-servers has \
                 their names (this board is {}) and that their peer port (TCP 2380 by default) is \
                 open; or list their addresses instead of their names",
                local.name
            );
            wait(named.join("; "), fix)
        }
    }
}

/// Describes a transient error without the details that change from one attempt to the next,
/// because each new text is logged and written to the boot partition.
fn unavailable(server: &str, error: &JoinError) -> String {
    if matches!(error, JoinError::Unknown { .. }) {
        format!("the name {server} cannot be resolved")
    } else if matches!(error, JoinError::Later { .. }) {
        format!("{server} is not ready")
    } else {
        format!("{server} does not respond")
    }
}

/// Lists the addresses of the waiting boards with this name. avahi renames one of two such boards,
/// so only an address identifies it.
fn describe_addresses(seen: &[Observation], name: &str) -> String {
    let mut text = String::new();
    for observation in seen {
        if let ServerState::Waiting(address, board) = &observation.state
            && board.name == name
        {
            text += &format!("; {} is at {}", observation.server, address.ip());
        }
    }
    text
}

/// Checks that the entries are different boards with different names, and that this is one of them.
fn check_boards(local: &WaitingServer, seen: &[Observation]) -> Result<(), Wait> {
    let own = seen.iter().filter(|one| matches!(one.state, ServerState::Local));
    let boards = own.map(|one| (one, local)).chain(waiting(seen));
    let listed = boards.filter(|(one, _)| one.source == Source::Listed);
    let mut boards: Vec<_> = listed.map(|(one, state)| (one.server.as_str(), state)).collect();
    let is_listed = boards.iter().any(|(_, state)| state.process == local.process);
    if !is_listed {
        boards.push(("this board", local));
    }

    for (index, (server, state)) in boards.iter().enumerate() {
        let name = &state.name;
        let Some((other, earlier)) = boards[..index].iter().find(|(_, it)| it.name == *name) else {
            continue;
        };
        if earlier.process == state.process {
            let why = format!("{other} and {server} are the same board");
            return wait(why, "list each server once in cluster-servers, on every card");
        }

        let addresses = describe_addresses(seen, name);
        let why = format!("{other} and {server} both have the name {name}{addresses}");
        return wait(why, "give one of them another `node-name`, and restart it");
    }

    if is_listed {
        return Ok(());
    }
    wait(
        format!("{} is not in cluster-servers, and no listed server has a cluster", local.name),
        "this board joins as a server once the cluster exists; if it is a worker, add `agent: true`",
    )
}

/// Votes for the first server, or counts the votes if this is the first server.
fn choose_first<'a>(
    local: &WaitingServer,
    seen: &'a [Observation],
) -> Result<ListDecision<'a>, Wait> {
    if let Some(ServerState::Waiting(address, first)) = seen.first().map(|one| &one.state) {
        let voted = waiting(seen).find(|(one, _)| matches!(one.source, Source::Vote(_)));
        return match voted {
            Some((one, state)) if state.process != first.process && state.is_first => wait(
                format!(
                    "the boards at {} and {} both claim to be {}",
                    one.server,
                    address.ip(),
                    seen[0].server
                ),
                "give one of them another `node-name`, and restart it",
            ),
            Some(_) | None => Ok(ListDecision::Vote(*address, first)),
        };
    }
    let voters = waiting(seen).filter(|(one, _)| one.source == Source::Listed);
    let missing = voters.filter(|(_, state)| state.vote != Some(local.process));
    let missing: Vec<_> = missing.map(|(one, _)| one.server.as_str()).collect();
    if missing.is_empty() {
        return Ok(ListDecision::Bootstrap);
    }
    wait(
        format!("the new cluster still needs the agreement of {}", missing.join(", ")),
        "if this lasts, `k3s-server status` on those boards shows the cause",
    )
}
