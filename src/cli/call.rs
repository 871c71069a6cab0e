//! The context of one command invocation: its environment, its configuration flags and its output.

use std::io::Write;

use clap::ArgMatches;

use super::environment::CommandEnvironment;
use super::failure::CommandFailure;
use super::options::{TargetFlags, given, without_supervisor};
use k3s_server_base::run_dir;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_cluster::pki::ClientPaths;
use k3s_server_k3s::K3sPaths;
use k3s_server_k3s::existing_config::effective::EffectiveConfig;
use k3s_server_k3s::existing_config::lost_settings;
use k3s_server_k3s::generated_config::key_support::KeySupport;
use k3s_server_k3s::worker::is_worker;
use k3s_server_settings::config::{self, CommandLineArgument, Config, ConfigSources, LoadedConfig};

/// The context that every command receives along with its arguments.
pub(super) struct CommandContext<'a> {
    pub(super) world: &'a CommandEnvironment,
    /// The configuration keys given as flags, at any level of subcommand. For example, `token
    /// --config FILE rotate` also uses that file.
    pub(super) given: Vec<CommandLineArgument>,
    pub(super) out: &'a mut dyn Write,
}

/// Refuses a command that needs the datastore's credentials, which a worker does not have.
pub(super) fn require_server(config: &Config) -> Result<(), CommandFailure> {
    if is_worker(config) {
        return Err(CommandFailure::failed("this board is a worker, and has no datastore")
            .fix("run this command on a server"));
    }
    Ok(())
}

/// Asks the installed K3s about the keys, and corrects the warnings for those that only it knows.
pub(super) fn explain_keys(mut loaded: LoadedConfig, paths: &K3sPaths) -> LoadedConfig {
    KeySupport::of(&loaded.config, paths).explain(&loaded.config, &mut loaded.problems);
    loaded
}

impl<'a> CommandContext<'a> {
    pub(super) fn new(
        world: &'a CommandEnvironment,
        matches: &ArgMatches,
        out: &'a mut dyn Write,
    ) -> Self {
        let levels = std::iter::successors(Some(matches), |level| Some(level.subcommand()?.1));
        Self { world, given: levels.flat_map(given).collect(), out }
    }

    /// Returns the sources from which the configuration is loaded.
    pub(super) fn request(&self) -> ConfigSources {
        ConfigSources {
            command_line: self.given.clone(),
            environment: self.world.variables.clone(),
            host: self.world.host.clone(),
            paths: self.world.paths.clone(),
        }
    }

    /// Loads the configuration as the daemon does, tolerating invalid values of non-essential keys.
    pub(super) fn load(&self) -> Result<LoadedConfig, CommandFailure> {
        let loaded = config::load_to_run(&self.request())
            .map_err(|problems| CommandFailure::configuration(problems.to_string()))?;

        // Without any file, commands such as `k3s uninstall` work as on a new board.
        let is_unit = run_dir::own().is_some();
        if (is_unit || !loaded.config.files().is_empty())
            && let Some(refusal) = lost_settings::refusal(&loaded)
        {
            return Err(CommandFailure::configuration(refusal.to_string()));
        }
        Ok(loaded)
    }

    pub(super) fn config(&self) -> Result<Config, CommandFailure> {
        Ok(self.load()?.config)
    }

    /// Loads the configuration, with `data_dir` set to the directory that this board's K3s uses.
    pub(super) fn config_of_k3s(&self) -> Result<Config, CommandFailure> {
        let config = self.config()?;
        Ok(EffectiveConfig::of(&config, &self.paths()).with_data_dir(&config))
    }

    pub(super) fn paths(&self) -> K3sPaths {
        K3sPaths { k3s_file: self.world.paths.upstream_file.clone(), ..K3sPaths::default() }
    }

    /// Returns the endpoints and TLS files for connecting to a server. The configuration supplies
    /// whatever the flags omit, and is not loaded if the flags specify everything.
    pub(super) fn connection(&self, target: &TargetFlags) -> Result<ClientTarget, CommandFailure> {
        let named =
            target.endpoint.iter().flat_map(|text| text.split(',')).filter(|text| !text.is_empty());
        let endpoints: Vec<String> = named.map(without_supervisor).collect();

        if !endpoints.is_empty()
            && let Some(authority) = target.cacert.clone()
            && let Some(certificate) = target.cert.clone()
            && let Some(key) = target.key.clone()
        {
            return Ok(ClientTarget {
                endpoints,
                files: ClientPaths { authority, certificate, key },
            });
        }

        let config = self.config()?;
        if target.cert.is_none() {
            require_server(&config)?;
        }
        let mut connection = ClientTarget::of(&config);
        if let Some(authority) = &target.cacert {
            connection.files.authority.clone_from(authority);
        }
        if let Some(certificate) = &target.cert {
            connection.files.certificate.clone_from(certificate);
        }
        if let Some(key) = &target.key {
            connection.files.key.clone_from(key);
        }
        if !endpoints.is_empty() {
            connection.endpoints = endpoints;
        }
        Ok(connection)
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use clap::FromArgMatches as _;
    use expect_test::expect;

    use super::*;
    use crate::cli::parser;
    use k3s_server_settings::config::HostFacts;

    /// Returns the endpoints and TLS files that a command line selects, given this configuration
    /// file.
    fn selected_target(file: &str, line: &str) -> Result<String, CommandFailure> {
        let dir = tempfile::tempdir().unwrap();
        let default_file = dir.path().join("config.yaml");
        std::fs::write(&default_file, file).unwrap();
        let paths = config::ConfigPaths { default_file, upstream_file: dir.path().join("none") };
        let host = HostFacts { name: Some("pi-1".to_owned()), ..HostFacts::default() };
        let variables = config::EnvVariables::new();
        let world =
            CommandEnvironment { arguments: Vec::new(), variables, host, paths, width: None };
        let matches = parser(None).get_matches_from(format!("k3s-server {line}").split(' '));
        let (_, last) = matches.subcommand().and_then(|(_, first)| first.subcommand()).unwrap();
        let target = TargetFlags::from_arg_matches(last).unwrap();
        let ClientTarget { endpoints, files } =
            CommandContext::new(&world, &matches, &mut io::sink()).connection(&target)?;
        let files = [files.authority, files.certificate, files.key];
        let files = files.map(|path| path.display().to_string());
        Ok(format!("{} {}\n", endpoints.join(" "), files.join(" ")))
    }

    #[test]
    fn connection_defaults_come_from_the_configuration() {
        let file = "db-dir: /d\nclient-listen: [0.0.0.0:7379, \"[::]:7379\"]\n";
        let lines = [
            "flags show",
            "flags show --db-dir=/other",
            "member remove pi-2 --endpoint https://a:1,b:2 --endpoint=c:3",
            "member promote c1 --cert=/c --key=/k",
        ];
        expect![[r#"
            https://127.0.0.1:7379 https://[::1]:7379 /d/tls/ca.crt /d/tls/client.crt /d/tls/client.key
            https://127.0.0.1:7379 https://[::1]:7379 /other/tls/ca.crt /other/tls/client.crt /other/tls/client.key
            https://a:1 b:2 c:3 /d/tls/ca.crt /d/tls/client.crt /d/tls/client.key
            https://127.0.0.1:7379 https://[::1]:7379 /d/tls/ca.crt /c /k
        "#]].assert_eq(&lines.map(|line| selected_target(file, line).unwrap()).concat());
    }

    #[test]
    fn a_key_may_precede_the_subcommand() {
        let matches = parser(None).get_matches_from([
            "k3s-server",
            "token",
            "--db-dir=/d",
            "rotate",
            "--dry-run",
        ]);
        let world = CommandEnvironment::of_process();
        let out = &mut io::sink();
        let given = CommandContext::new(&world, &matches, out).given;
        assert_eq!(given.iter().map(|one| one.key.name).collect::<Vec<_>>(), ["db-dir"]);
    }

    #[test]
    fn a_server_named_with_its_files_needs_no_configuration() {
        let file = "cluster-cidr: x\n";
        let line = "member list --endpoint=x:1 --cacert=/a --cert=/c";
        assert!(selected_target(file, line).is_err());
        assert_eq!(selected_target(file, &format!("{line} --key=/k")).unwrap(), "x:1 /a /c /k\n");
    }
}
