//! `k3s-server join`: requests that the next start leaves the cluster on disk and joins the one
//! that the configuration names.

use std::io::{self, Write};
use std::path::Path;

use thiserror::Error;

use super::leave_cluster;
use k3s_server_base::env::Env;
use k3s_server_base::fix_steps::Fixable;
use k3s_server_cluster::client;
use k3s_server_cluster::identity::{Identity, IdentityError};
use k3s_server_cluster::join::AdoptError;
use k3s_server_cluster::join::plan::{self, PlanError, StartPlan};
use k3s_server_settings::config::Config;

/// The reason why no request was made.
#[derive(Debug, Error)]
pub enum JoinCommandError {
    /// The configuration names no server to join.
    #[error("there is no other server to join: the configuration has no `server`")]
    NoServer,
    /// The configuration has a `server` and a setting that contradicts it.
    #[error(transparent)]
    Plan(#[from] PlanError),
    /// The data directory holds no cluster to leave.
    #[error("{0} holds no data of a cluster")]
    Nothing(String),
    /// The other cluster would refuse this server. The text includes the fix.
    #[error("{0}")]
    Refused(String),
    /// The operator declined, or there is no terminal for the prompt.
    #[error("not confirmed; nothing was changed")]
    NotConfirmed,
    /// This server's identity cannot be read.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The request could not be written.
    #[error(transparent)]
    WriteRequest(#[from] AdoptError),
    /// The output cannot be written.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl JoinCommandError {
    /// Returns whether the configuration must change before a retry can succeed.
    pub const fn is_configuration(&self) -> bool {
        matches!(self, Self::NoServer | Self::Plan(_) | Self::Refused(_))
    }
}

impl Fixable for JoinCommandError {
    fn fix(&self) -> Option<String> {
        let fix = match self {
            Self::Refused(_) => return None,
            Self::NoServer => {
                "write `server: https://<address of a server of that cluster>:6443` and its `token` into the configuration file"
            }
            Self::Plan(_) => "correct the listed lines",
            Self::Nothing(_) => "start k3s-server, which then joins the configured server",
            Self::NotConfirmed => "answer with y, or add `--yes`",
            Self::Identity(_) | Self::WriteRequest(_) | Self::Io(_) => {
                "run this as root; if it fails again, check the data directory"
            }
        };
        Some(fix.to_owned())
    }
}

/// Asks for confirmation unless `yes` is set, and writes the request for the next start. `refusal`
/// first checks that the other cluster would admit this server, because the next start quarantines
/// the data before it joins.
pub fn run(
    env: &Env,
    config: &Config,
    yes: bool,
    refusal: &dyn Fn() -> Option<String>,
    confirm: &dyn Fn(&str) -> bool,
    out: &mut dyn Write,
) -> Result<(), JoinCommandError> {
    let server = match plan::start_plan(None, config)? {
        StartPlan::Join(server) => server.to_string(),
        StartPlan::Listed { .. } => "the other servers in cluster-servers".to_owned(),
        StartPlan::Bootstrap | StartPlan::Continue { .. } | StartPlan::Reset { .. } => {
            return Err(JoinCommandError::NoServer);
        }
    };
    let dir: &Path = &config.db_dir;
    let cluster = match Identity::load(env, dir) {
        Ok(Some(previous)) => format!("the cluster {}", previous.cluster),
        Ok(None) => return Err(JoinCommandError::Nothing(dir.display().to_string())),
        Err(IdentityError::Damaged { .. }) => "its cluster".to_owned(),
        Err(error) => return Err(error.into()),
    };
    if let Some(why) = refusal() {
        return Err(JoinCommandError::Refused(why));
    }
    let question = format!(
        "WARNING: This server leaves {cluster} and replaces its data with the data of \
         {server}.\nThe old data is quarantined in {}. To undo this, run `k3s-server \
         restore NAME` with a name from `k3s-server quarantine list`.\nContinue?",
        dir.display()
    );
    if !yes && !confirm(&question) {
        return Err(JoinCommandError::NotConfirmed);
    }
    client::block_on(leave_cluster::request(env, dir))??;
    writeln!(out, "the next start joins {server}: systemctl restart k3s-server")?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use k3s_server_base::env::host;
    use k3s_server_settings::config::{
        ConfigPaths, ConfigSources, HostFacts, Problems, SourceFile, resolve,
    };

    fn config(text: &str, dir: &Path) -> Config {
        let sources = ConfigSources {
            command_line: Vec::new(),
            environment: BTreeMap::new(),
            host: HostFacts { name: Some("pi-2".to_owned()), ..HostFacts::default() },
            paths: ConfigPaths::default(),
        };
        let bytes = format!("{text}db-dir: {}\nnode-ip: 10.0.0.2\n", dir.display()).into_bytes();
        let file = SourceFile { name: "config.yaml".to_owned(), bytes, mode: 0o600 };
        resolve(&[file], Problems::default(), &sources).unwrap().config
    }

    #[test]
    fn request_is_left_only_where_there_is_something_to_leave_and_to_join() {
        let env = host::env();
        let dir = tempfile::tempdir().unwrap();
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
        assert!(!leave_cluster::is_requested(&env, dir).unwrap());
        let output = String::from_utf8(run(&joining, false, true).unwrap()).unwrap();
        assert!(output.contains("systemctl restart k3s-server"), "{output}");
        assert!(leave_cluster::is_requested(&env, dir).unwrap());
    }
}
