//! `k3s-server join`: has the next start leave the cluster on disk for the one that the
//! configuration names.

use std::io::{self, Write};
use std::path::Path;

use thiserror::Error;

use super::leave_cluster;
use k3s_server_base::env::Env;
use k3s_server_cluster::client;
use k3s_server_cluster::identity::{Identity, IdentityError};
use k3s_server_cluster::join::AdoptError;
use k3s_server_cluster::join::plan::{self, PlanError, StartPlan};
use k3s_server_settings::config::Config;

/// Why nothing was asked for.
#[derive(Debug, Error)]
pub enum JoinCommandError {
    /// The configuration leads nowhere else.
    #[error("there is no other server to join: the configuration has no `server`")]
    NoServer,
    /// It has a server and something that contradicts it.
    #[error(transparent)]
    Plan(#[from] PlanError),
    /// There is nothing to leave.
    #[error("{0} holds no data of a cluster")]
    Nothing(String),
    /// The other cluster would not let this server in: why, and what to do.
    #[error("{0}")]
    Refused(String),
    /// The operator said no, or there is no terminal to ask on.
    #[error("not confirmed; nothing was changed")]
    NotConfirmed,
    /// This server's identity cannot be read.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The request could not be kept.
    #[error(transparent)]
    Ask(#[from] AdoptError),
    /// The output cannot be written.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl JoinCommandError {
    /// Whether the configuration has to change first.
    pub const fn is_configuration(&self) -> bool {
        matches!(self, Self::NoServer | Self::Plan(_) | Self::Refused(_))
    }

    /// What the operator can do.
    pub const fn remedy(&self) -> Option<&'static str> {
        let remedy = match self {
            Self::Refused(_) => return None,
            Self::NoServer => {
                "write `server: https://<address of a server of that cluster>:6443` and its `token` into the configuration file"
            }
            Self::Plan(_) => "correct the listed lines",
            Self::Nothing(_) => "start k3s-server: it joins the server that its file names",
            Self::NotConfirmed => "answer with y, or add `--yes`",
            Self::Identity(_) | Self::Ask(_) | Self::Io(_) => {
                "run this as root; if it fails again, look at the data directory"
            }
        };
        Some(remedy)
    }
}

/// Asks `confirm`, unless told not to, and leaves the request for the next start. `refusal` asks
/// the other cluster whether it lets this server in: the next start sets the data aside before it
/// is there.
pub fn run(
    env: &Env,
    config: &Config,
    yes: bool,
    refusal: &dyn Fn() -> Option<String>,
    confirm: &dyn Fn(&str) -> bool,
    out: &mut dyn Write,
) -> Result<(), JoinCommandError> {
    let StartPlan::Join(server) = plan::start_plan(None, config)? else {
        return Err(JoinCommandError::NoServer);
    };
    let dir: &Path = &config.db_dir;
    let Some(former) = Identity::load(env, dir)? else {
        return Err(JoinCommandError::Nothing(dir.display().to_string()));
    };
    if let Some(why) = refusal() {
        return Err(JoinCommandError::Refused(why));
    }
    let question = format!(
        "This server leaves the cluster {} and joins {server}. Its data is set aside in {}, and its clients see the other cluster's. Go on?",
        former.cluster,
        dir.display()
    );
    if !yes && !confirm(&question) {
        return Err(JoinCommandError::NotConfirmed);
    }
    client::block_on(leave_cluster::ask(env, dir))??;
    writeln!(out, "the next start joins {server}: systemctl restart k3s-server")?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use k3s_server_base::env::host;
    use k3s_server_settings::config::{
        ConfigPaths, ConfigSources, Host, Problems, SourceFile, resolve,
    };

    fn config(text: &str, dir: &Path) -> Config {
        let sources = ConfigSources {
            command_line: Vec::new(),
            environment: BTreeMap::new(),
            host: Host { name: Some("pi-2".to_owned()), ..Host::default() },
            paths: ConfigPaths::default(),
        };
        let bytes = format!("{text}db-dir: {}\nnode-ip: 10.0.0.2\n", dir.display()).into_bytes();
        let file = SourceFile { name: "config.yaml".to_owned(), bytes, mode: 0o600 };
        resolve(&[file], Problems::default(), &sources).unwrap().config
    }

    #[test]
    fn request_is_left_only_where_there_is_something_to_leave_and_to_join() {
        let (env, dir) = (host::env(), tempfile::tempdir().unwrap());
        let dir = dir.path();
        let joining = config("server: https://pi-1:6443\ntoken: abcdefgh12345678\n", dir);
        let run = |config: &Config, yes, confirmed| {
            let mut out = Vec::new();
            run(&env, config, yes, &|| None, &|_| confirmed, &mut out).map(|()| out)
        };
        assert!(matches!(run(&joining, true, true), Err(JoinCommandError::Nothing(_))));
        client::block_on(Identity::random(&env).store(&env, dir)).unwrap().unwrap();
        let nowhere = config("cluster-init: true\n", dir);
        assert!(matches!(run(&nowhere, true, true), Err(JoinCommandError::NoServer)));
        assert!(matches!(run(&joining, false, false), Err(JoinCommandError::NotConfirmed)));
        assert!(!leave_cluster::is_asked(&env, dir).unwrap());
        let said = String::from_utf8(run(&joining, false, true).unwrap()).unwrap();
        assert!(said.contains("systemctl restart k3s-server"), "{said}");
        assert!(leave_cluster::is_asked(&env, dir).unwrap());
    }
}
