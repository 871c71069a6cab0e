//! Decides whether a start bootstraps a cluster, joins one, continues with existing data, or fails.
//!
//! | on disk | configuration | result |
//! |---|---|---|
//! | a datastore | anything but a reset | continue; first-start arguments are ignored and logged, as in K3s, but `server` still helps to find the other servers |
//! | a datastore | `cluster-reset` | reset |
//! | nothing | `cluster-servers` and a token | as `server_list` decides; `server` is one more server to query, and `cluster-init` only requests an import |
//! | nothing | `server` and a token | join |
//! | nothing | `cluster-init`, or nothing | bootstrap |
//! | nothing | `server` without a token | error (K3s would start a new, separate datastore) |
//! | nothing | `server` naming this server itself | error |
//! | nothing | `server` and `cluster-init` | error, because a cluster bootstrapped by mistake is expensive |
//! | nothing | `datastore-endpoint` | error, because this daemon is the datastore |
//! | nothing | `cluster-reset` | error, unless a backup is named |
//! | nothing | a line that looks like a misspelling of one of these | error; see `Config::first_start_errors` |
//! | nothing | a token that no server could join with | error |
//!
//! The decision does no I/O. It returns either a plan or all problems at once.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use crate::identity::{Identity, MembershipPhase};
use crate::token::{Token, TokenError};
use k3s_server_settings::config::{
    CLUSTER_SERVERS, Config, DatastoreArgument, NEW_TOKEN_FIX, Problem, Problems, ServerUrl,
    StartMode, TokenSource, first_misleading_character, is_unfilled,
};

/// The action that a starting server takes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StartPlan {
    /// Bootstrap a new cluster with this server as its first member.
    Bootstrap,
    /// Join a cluster through the server with this URL.
    Join(ServerUrl),
    /// Join through a server of `cluster-servers`, or bootstrap if none of them has data.
    Listed {
        /// Whether `cluster-init` is set too.
        imports: bool,
    },
    /// Continue with the datastore on disk.
    Continue {
        /// The configured arguments that only apply to a first start.
        ignored: Vec<DatastoreArgument>,
    },
    /// Reset the cluster, so that this server is its only member.
    Reset {
        /// The backup that replaces the data before the reset, if any.
        restore: Option<PathBuf>,
    },
}

impl StartPlan {
    /// Returns a log message that lists the ignored arguments, if there are any.
    pub fn note(&self) -> Option<String> {
        if let Self::Listed { imports: true } = self {
            let note = "beside cluster-servers, cluster-init only requests the import of K3s' data";
            return Some(note.to_owned());
        }
        let Self::Continue { ignored } = self else { return None };
        // `server` is still used to find the peers if all addresses changed while the cluster was
        // off.
        let (servers, ignored): (Vec<_>, Vec<_>) =
            ignored.iter().partition(|argument| argument.name == "server");
        let names: Vec<String> = ignored.iter().map(ToString::to_string).collect();
        let verb = if names.len() == 1 { "is" } else { "are" };
        let parts = [
            (!names.is_empty()).then(|| format!("{} {verb} ignored, as in K3s", names.join(", "))),
            servers
                .first()
                .map(|server| format!("{server} is only used to find the other servers")),
        ];
        let parts: Vec<String> = parts.into_iter().flatten().collect();
        (!parts.is_empty()).then(|| format!("a datastore already exists, so {}", parts.join("; ")))
    }
}

/// The configuration problems that prevent a start. Retrying does not help.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlanError(Problems);

impl PlanError {
    /// Returns all problems, each with its location in the configuration.
    pub const fn problems(&self) -> &Problems {
        &self.0
    }
}

impl fmt::Display for PlanError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl std::error::Error for PlanError {}

/// Decides whether a start bootstraps, joins, resets or continues.
pub fn start_plan(on_disk: Option<&Identity>, config: &Config) -> Result<StartPlan, PlanError> {
    let start = config.start.clone();
    if let Some(on_disk) = on_disk {
        return Ok(match start {
            StartMode::Reset { restore } => StartPlan::Reset { restore },
            StartMode::Standalone
            | StartMode::Bootstrap
            | StartMode::Join(_)
            | StartMode::Listed => StartPlan::Continue { ignored: ignored(on_disk.phase, config) },
        });
    }
    let mut problems = config.first_start_errors().clone();
    problems.extend(unusable_token(config, &start));
    for argument in &config.datastore_arguments {
        if argument.name == "datastore-endpoint" {
            problems.push(external(argument));
        }
    }
    match &start {
        StartMode::Join(url) => refuse_join(url, config, &mut problems),
        StartMode::Listed => problems.extend(list_without_token(config)),
        StartMode::Reset { restore: None } => problems.push(nothing_to_reset(config)),
        StartMode::Standalone | StartMode::Bootstrap | StartMode::Reset { restore: Some(_) } => {}
    }
    if !problems.is_empty() {
        return Err(PlanError(problems.sorted()));
    }
    Ok(match start {
        StartMode::Join(url) => StartPlan::Join(url),
        StartMode::Listed => StartPlan::Listed { imports: config.boolean("cluster-init") },
        StartMode::Reset { restore } => StartPlan::Reset { restore },
        StartMode::Standalone | StartMode::Bootstrap => StartPlan::Bootstrap,
    })
}

/// Fails if a new, empty cluster could not work with the configured networks. This is not part of
/// [`start_plan`], because a bootstrap may import a cluster that already uses them.
pub fn check_networks(errors: &Problems) -> Result<(), PlanError> {
    if errors.is_empty() { Ok(()) } else { Err(PlanError(errors.clone().sorted())) }
}

/// Returns the arguments that this start ignores. `server` and `cluster-init` still apply while the
/// join or the bootstrap is unfinished.
fn ignored(phase: MembershipPhase, config: &Config) -> Vec<DatastoreArgument> {
    let bootstraps = phase == MembershipPhase::Bootstrapping;
    let joins = phase.joins();
    let mut ignored = Vec::new();
    for (name, set, in_progress) in [
        ("cluster-init", config.boolean("cluster-init"), bootstraps),
        ("server", !config.text("server").is_empty(), joins),
    ] {
        if set && !in_progress {
            ignored.push(DatastoreArgument { name, origin: config.origin(name) });
        }
    }
    ignored.extend_from_slice(&config.datastore_arguments);
    ignored
}

/// Returns a problem if the inline token can neither bootstrap nor join a cluster. A token file is
/// checked later, when it is read, because it may not exist yet.
fn unusable_token(config: &Config, start: &StartMode) -> Option<Problem> {
    let Some(TokenSource::Inline(secret)) = &config.token else { return None };
    let text = secret.expose();
    let problem = |what: &str| Problem::error(config.origin("token"), what);
    if is_unfilled(text) {
        let fix = "write the token itself, name its file in `token-file`, or leave `token` out and set K3S_TOKEN in the service's environment";
        return Some(problem("token contains a variable that was not expanded").fix(fix));
    }
    if let Some(name) = first_misleading_character(text) {
        return Some(
            problem("token contains a non-ASCII character that looks like an ASCII one")
                .found(name)
                .expected("ASCII letters, digits and punctuation")
                .fix("retype the token, either in straight quotes (\") or without quotes"),
        );
    }
    let token = match Token::parse(text) {
        Ok(token) => token,
        // With the list, `token` cannot be omitted as the general fix suggests.
        Err(error @ (TokenError::Short { .. } | TokenError::Characters))
            if *start == StartMode::Listed =>
        {
            return Some(problem(&error.to_string()).fix(NEW_TOKEN_FIX));
        }
        Err(error) => return Some(problem(&error.to_string()).fix(error.fix())),
    };
    if matches!(start, StartMode::Join(_) | StartMode::Listed) {
        return None;
    }
    let another = token.check_for_bootstrap(None).err()?;
    Some(problem(&another.to_string()).fix(another.fix()))
}

fn external(argument: &DatastoreArgument) -> Problem {
    Problem::error(
        argument.origin.clone(),
        "datastore-endpoint points to an external datastore, but k3s-server is itself the \
         datastore",
    )
    .expected("an address of this server, such as https://127.0.0.1:2379, or none")
    .fix(
        "remove `datastore-endpoint`; the data in that datastore is not imported, see \
         docs/import.md",
    )
}

fn nothing_to_reset(config: &Config) -> Problem {
    Problem::error(
        config.origin("cluster-reset"),
        "cluster-reset needs an existing datastore, but this server has none",
    )
    .found(format!("no node.json in {}", config.db_dir.display()))
    .fix("correct `db-dir`, or remove `cluster-reset`")
}

fn list_without_token(config: &Config) -> Option<Problem> {
    config.token.is_none().then(|| {
        Problem::error(config.origin(CLUSTER_SERVERS), "cluster-servers needs token or token-file")
            .expected("the same token on all boards")
            .fix("add `token:` with a long random text, or with the token of the running cluster")
    })
}

fn refuse_join(url: &ServerUrl, config: &Config, problems: &mut Problems) {
    let origin = config.origin("server");
    if config.token.is_none() {
        problems.push(
            Problem::error(origin.clone(), "server needs token or token-file to join")
                .expected(
                    "the cluster's token, which `k3s-server token --show` prints on any of its \
                     servers",
                )
                .fix(
                    "add `token:` or `token-file:`; to bootstrap a new cluster instead, remove \
                     `server`",
                ),
        );
    }
    if config.boolean("cluster-init") {
        problems.push(
            Problem::error(
                config.origin("cluster-init"),
                "server and cluster-init contradict each other: one joins a cluster, the other bootstraps one",
            )
            .fix("remove `cluster-init` to join, or `server` on the first server"),
        );
    }
    if let Some(own) = own_address(url, config) {
        problems.push(
            Problem::error(origin, "server points to this server itself")
                .found(format!("{own}, which is this server"))
                .expected("another server of the cluster")
                .fix(
                    "set `server` to another server; on the first server, use `cluster-init: \
                     true` instead",
                ),
        );
    }
}

/// Returns the URL's host and port if they refer to this server. A DNS name that is shared by all
/// servers may resolve to any of them, so it does not count.
fn own_address(url: &ServerUrl, config: &Config) -> Option<String> {
    let port = url.join_port();
    let listening = config.peer_listen.addresses(&config.node_ips);
    let here = |ip: IpAddr| {
        let own = config.node_ips.contains(&ip) || config.node_external_ips.contains(&ip);
        listening.iter().any(|at| {
            let any = at.ip().is_unspecified() && (own || ip.is_loopback());
            at.port() == port && (at.ip() == ip || own || any)
        })
    };
    let own = match url.address() {
        Some(ip) => here(ip),
        None if url.host() == "localhost" => here(IpAddr::V4(Ipv4Addr::LOCALHOST)),
        None => url.host() == config.node_name && listening.iter().any(|at| at.port() == port),
    };
    own.then(|| match url.address() {
        Some(ip) => SocketAddr::new(ip, port).to_string(),
        None => format!("{}:{port}", url.host()),
    })
}

/// Returns the fix to suggest when the cluster has removed this server.
pub const fn remedy_of_removal() -> &'static str {
    "to rejoin as a new server, move the data directory away, set `server` and `token`, and \
     start k3s-server"
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use expect_test::{Expect, expect};

    use super::*;
    use k3s_server_base::types::{ClusterId, NodeId};
    use k3s_server_settings::config::{ConfigPaths, ConfigSources, HostFacts, SourceFile, resolve};

    const DISK: Option<Identity> = Some(Identity {
        cluster: ClusterId::new(0xc1),
        node: NodeId::new(0xab),
        epoch: 3,
        phase: MembershipPhase::Member,
    });

    fn config(text: &str) -> Config {
        let request = ConfigSources {
            command_line: Vec::new(),
            environment: BTreeMap::new(),
            host: HostFacts {
                name: Some("pi-2".to_owned()),
                address: "10.0.0.2".parse().ok(),
                ..HostFacts::default()
            },
            paths: ConfigPaths::default(),
        };
        let bytes = text.as_bytes().to_vec();
        let source = SourceFile { name: "config.yaml".to_owned(), bytes, mode: 0o600 };
        let loaded = resolve(&[source], Problems::default(), &request);
        loaded.unwrap_or_else(|problems| panic!("{text}\n{problems}")).config
    }

    fn plan(on_disk: Option<Identity>, text: &str) -> Result<StartPlan, String> {
        start_plan(on_disk.as_ref(), &config(text)).map_err(|error| error.to_string())
    }

    fn refused(text: &str, expected: Expect) {
        expected.assert_eq(&plan(None, text).unwrap_err());
    }

    #[test]
    fn server_without_data_bootstraps_or_joins() {
        assert_eq!(plan(None, ""), Ok(StartPlan::Bootstrap));
        assert_eq!(
            plan(None, "cluster-init: true\ntoken: abcdefgh12345678\n"),
            Ok(StartPlan::Bootstrap)
        );
        let url = ServerUrl::parse("https://pi-1:6443").unwrap();
        let joined = plan(None, "server: https://pi-1:6443\ntoken: abcdefgh12345678\n");
        assert_eq!(joined, Ok(StartPlan::Join(url.clone())));
        let joined = plan(None, "server: https://pi-1:6443\ntoken-file: /run/token\n");
        assert_eq!(joined, Ok(StartPlan::Join(url)));
    }

    #[test]
    fn existing_datastore_overrides_first_start_arguments_with_a_note() {
        assert_eq!(plan(DISK, ""), Ok(StartPlan::Continue { ignored: Vec::new() }));
        let text = "cluster-init: true\nserver: https://10.0.0.2:6443\n\
            datastore-endpoint: mysql://db\ndatastore-cafile: /ca\n";
        let plan = plan(DISK, text).unwrap();
        expect![
            "a datastore already exists, so cluster-init (config.yaml:1:15), datastore-endpoint \
             (config.yaml:3:21), datastore-cafile (config.yaml:4:19) are ignored, as in \
             K3s; server (config.yaml:2:9) is only used to find the other servers"
        ]
        .assert_eq(&plan.note().unwrap());
    }

    #[test]
    fn cluster_init_causes_one_note_at_the_second_start() {
        let plan = plan(DISK, "cluster-init: true\ncluster-reset: false\n").unwrap();
        expect![
            "a datastore already exists, so cluster-init (config.yaml:1:15) is ignored, as in K3s"
        ]
        .assert_eq(&plan.note().unwrap());
    }

    #[test]
    fn first_start_arguments_apply_until_the_bootstrap_or_join_finishes() {
        let phase = |phase| DISK.map(|disk| Identity { phase, ..disk });
        let join = "server: https://pi-1:6443\ntoken: abcdefgh12345678\n";
        let found = "cluster-init: true\n";
        let replaces = NodeId::new(7);

        for (phase, text, silent) in [
            (phase(MembershipPhase::Joining { replaces: None }), join, true),
            (phase(MembershipPhase::Quarantining { replaces }), join, true),
            (phase(MembershipPhase::Member), join, false),
            (phase(MembershipPhase::Bootstrapping), join, false),
            (phase(MembershipPhase::Bootstrapping), found, true),
            (phase(MembershipPhase::Joining { replaces: None }), found, false),
            (phase(MembershipPhase::Member), found, false),
        ] {
            let plan = plan(phase, text).unwrap();
            assert_eq!(plan.note().is_none(), silent, "{phase:?} {text}");
        }
    }

    #[test]
    fn reset_needs_a_datastore() {
        assert_eq!(plan(DISK, "cluster-reset: true\n"), Ok(StartPlan::Reset { restore: None }));
        refused(
            "cluster-reset: true\ndb-dir: /d\n",
            expect![[r#"
                config.yaml:1:16: cluster-reset needs an existing datastore, but this server has none: found no node.json in /d
                  fix: correct `db-dir`, or remove `cluster-reset`"#]],
        );
    }

    #[test]
    fn backup_is_restored_with_and_without_a_datastore() {
        for disk in [DISK, None] {
            let planned = plan(disk, "cluster-reset: true\ncluster-reset-restore-path: /b\n");
            assert_eq!(planned, Ok(StartPlan::Reset { restore: Some("/b".into()) }));
        }
    }

    #[test]
    fn server_url_without_a_token_is_refused() {
        refused(
            "server: https://pi-1:6443\n",
            expect![[r#"
                config.yaml:1:9: server needs token or token-file to join: expected the cluster's token, which `k3s-server token --show` prints on any of its servers
                  fix: add `token:` or `token-file:`; to bootstrap a new cluster instead, remove `server`"#]],
        );
    }

    #[test]
    fn bootstrapping_and_joining_at_once_is_refused() {
        refused(
            "cluster-init: true\nserver: https://pi-1:6443\ntoken: abcdefgh12345678\n",
            expect![[r#"
                config.yaml:1:15: server and cluster-init contradict each other: one joins a cluster, the other bootstraps one
                  fix: remove `cluster-init` to join, or `server` on the first server"#]],
        );
    }

    #[test]
    fn external_datastore_is_refused() {
        refused(
            "datastore-endpoint: mysql://user:password@db\n",
            expect![[r#"
                config.yaml:1:21: datastore-endpoint points to an external datastore, but k3s-server is itself the datastore: expected an address of this server, such as https://127.0.0.1:2379, or none
                  fix: remove `datastore-endpoint`; the data in that datastore is not imported, see docs/import.md"#]],
        );
        assert_eq!(
            plan(None, "datastore-endpoint: https://127.0.0.1:2379\n"),
            Ok(StartPlan::Bootstrap)
        );
    }

    #[test]
    fn own_address_is_recognised_in_every_form() {
        refused(
            "server: https://10.0.0.2:6443\ntoken: abcdefgh12345678\n",
            expect![[r#"
                config.yaml:1:9: server points to this server itself: found 10.0.0.2:2380, which is this server, expected another server of the cluster
                  fix: set `server` to another server; on the first server, use `cluster-init: true` instead"#]],
        );
        for (server, more, own) in [
            ("https://127.0.0.1:6443", "", true),
            ("https://localhost", "", true),
            ("https://PI-2:6443", "", true),
            ("https://192.0.2.7:6443", "node-external-ip: 192.0.2.7\n", true),
            ("https://10.0.0.2:7000", "peer-listen: 0.0.0.0:7000\n", true),
            ("https://[fd00::2]:6443", "node-ip: fd00::2\n", true),
            ("https://10.0.0.1:6443", "", false),
            ("https://10.0.0.2:7000", "", false),
            ("https://127.0.0.1:7000", "peer-listen: 127.0.0.1:7001\n", false),
            ("https://127.0.0.1:7000", "peer-listen: 127.0.0.2:7000\n", false),
            ("https://pi-1:6443", "", false),
            ("https://servers.example:6443", "tls-san: servers.example\n", false),
        ] {
            let text = format!("server: {server}\ntoken: abcdefgh12345678\n{more}");
            assert_eq!(plan(None, &text).is_err(), own, "{text}");
        }
    }

    #[test]
    fn all_problems_are_reported_together() {
        let text =
            "cluster-init: true\nserver: https://10.0.0.2:6443\ndatastore-endpoint: nats://x\n";
        let lines = plan(None, text).unwrap_err();

        assert_eq!(lines.matches("fix:").count(), 4, "{lines}");
    }
}
