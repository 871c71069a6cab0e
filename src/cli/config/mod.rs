//! The `config` command, which shows or applies the configuration, or generates one for a new
//! board.

mod apply;
mod doubt;
mod needs;
mod request;
mod summary;
mod wrong_file;

use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr};

use clap::{Args, Subcommand};
use serde_json::{Value as Json, json};

use super::call::CommandContext;
use super::check::origin;
use super::failure::CommandFailure;
use super::flags;
use super::options::{ConfigFlags, OutputFormat, TextOrJson};
use crate::cli::call::require_server;
use k3s_server_appliance::cluster_address::setting;
use k3s_server_appliance::{boards, conditions};
use k3s_server_base::env::host;
use k3s_server_cluster::client::{self, ClientTarget};
use k3s_server_cluster::pki::renewal;
use k3s_server_cluster::token;
use k3s_server_k3s::config_editor::problems_of;
use k3s_server_k3s::credentials;
use k3s_server_k3s::existing_config::effective::EffectiveConfig;
use k3s_server_k3s::generated_config::key_support::KeySupport;
use k3s_server_k3s::generated_config::settings::K3sSetting;
use k3s_server_k3s::server_file;
use k3s_server_k3s::shared_settings::new_board::{NewBoard, implicit_files};
use k3s_server_k3s::shared_settings::{redaction, shared};
use k3s_server_k3s::worker::token_kind::agent_password;
use k3s_server_settings::config;
use k3s_server_settings::config::keys::KEYS;
use k3s_server_settings::config::{Config, ConfigKey, KeyRole, REDACTED, ServerUrl, ValueKind};

/// Show the configuration, apply it to all boards, or generate one for a new board
#[derive(Subcommand)]
pub(super) enum ConfigCommand {
    /// Print the merged configuration and the source of each value, with secrets redacted
    Show {
        #[command(flatten)]
        keys: ConfigFlags,
        #[command(flatten)]
        format: TextOrJson,
        /// Include keys that have their default value
        #[arg(long)]
        all: bool,
    },
    Apply(apply::ApplyArgs),
    NewBoard(NewBoardArgs),
    /// Print one value as written, and its source on a second line (for the board's scripts)
    #[command(hide = true)]
    Get {
        #[command(flatten)]
        keys: ConfigFlags,
        key: String,
    },
}

/// Print a configuration file for a new board or SD card
///
/// The file contains the cluster's servers or address, its token, and all settings that the servers
/// share. Run it as root on a server. A card that has the name of a failed server replaces that
/// server.
#[derive(Args)]
pub(super) struct NewBoardArgs {
    #[command(flatten)]
    keys: ConfigFlags,
    /// Name of the new board [default: its host name]
    #[arg(value_name = "NAME")]
    board: Option<String>,
    /// Host name or address at which the new board reaches the cluster [default: cluster-servers,
    /// the cluster address, or else a server's address]
    #[arg(long, value_name = "NAME")]
    host: Option<String>,
    /// Configure a worker, which runs pods and has no datastore
    #[arg(long)]
    worker: bool,
    /// Give the worker the servers' token although `agent-token` is set, so that rollouts and
    /// volume backups include it
    #[arg(long, requires = "worker")]
    server_token: bool,
}

pub(super) fn run(
    command: ConfigCommand,
    call: &mut CommandContext<'_>,
) -> Result<(), CommandFailure> {
    match command {
        ConfigCommand::Show { format, all, .. } => {
            Ok(show(&call.config()?, format.output, all, call.out)?)
        }
        ConfigCommand::Apply(args) => apply::run(&args, call),
        ConfigCommand::NewBoard(args) => {
            let config = call.config_of_k3s()?;
            require_server(&config)?;
            let k3s = EffectiveConfig::of(&config, &call.paths());
            new_board(&config, &k3s, &KeySupport::of(&config, &call.paths()), &args, call.out)
        }
        ConfigCommand::Get { key, .. } => {
            let written = config::written(&call.request());
            let key = config::keys::find(&key).filter(|key| !key.is_secret());
            let found = key.and_then(|key| written.one(key.name));
            Ok(found.map_or(Ok(()), |it| writeln!(call.out, "{}\n{}", it.text, it.origin))?)
        }
    }
}

fn new_board(
    config: &Config,
    k3s: &EffectiveConfig,
    keys: &KeySupport,
    args: &NewBoardArgs,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    let failed = |error: &dyn std::fmt::Display| {
        CommandFailure::failed(error.to_string())
            .fix("run this as root, on a server where k3s-server and K3s are running")
    };
    let taken = credentials::read(&config.db_dir).map_err(|error| failed(&error))?;
    let connection = ClientTarget::of(config);
    let known =
        client::block_on(async { flags::fetch_known_flags(connection.open().await?).await })?;
    let known = known.map_err(|error| failed(&error))?;

    // A K3s that existed before this datastore has its own CA, which is not the one that the token
    // pins. The same is true after a renewal of K3s' CA.
    let k3s_authority = std::fs::read(server_file(&config.data_dir, "tls/server-ca.crt"));
    let needs_other_authority = args.worker
        && k3s_authority.is_ok_and(|found| found != renewal::original(&taken.authority));
    let has_list = args.host.is_none() && !config.cluster_servers.is_empty();
    // A token that pins the CA could not form a cluster after the loss of all cards.
    let token = if needs_other_authority || has_list { taken.password.text() } else { taken.token };

    let token = agent_token(config, k3s, args).map_err(|error| failed(&error))?.unwrap_or(token);
    let address = client::block_on(setting::fetch(config))?.ok().flatten();
    let contact = if has_list {
        K3sSetting::new(config::CLUSTER_SERVERS, texts(&config.texts(config::CLUSTER_SERVERS)))
    } else {
        K3sSetting::new("server", vec![server_url(config, args, address)?])
    };

    // Without reports, no value of K3s' own configuration is known to be on other servers too.
    let reports = client::block_on(boards::fetch_reports(&connection))?.unwrap_or_default();
    let mut shared = shared::settings(config, k3s, &conditions::keys_agreed_by_servers(&reports));
    shared.common.extend(shared::unchecked_for_all_boards(&keys.unchecked));
    if let Some(address) = address {
        shared.common.insert(0, K3sSetting::new("cluster-address", vec![address.to_string()]));
    }

    let file = NewBoard {
        name: args.board.as_deref(),
        contact,
        token: &token,
        flags: if args.worker { None } else { Some(&known.record) },
        shared,
        local_keys: shared::local_keys(config),
        implicit_files: implicit_files(config, args.worker),
    }
    .file();

    if let Some(problems) = problems_of(&[("the new file".into(), file.clone())]) {
        return Err(CommandFailure::failed(format!(
            "the generated configuration is not valid:\n{problems}"
        )));
    }
    Ok(out.write_all(file.as_bytes())?)
}

/// Returns the agent token, if the servers have one and the new board is to use it.
fn agent_token(
    config: &Config,
    k3s: &EffectiveConfig,
    args: &NewBoardArgs,
) -> std::io::Result<Option<String>> {
    if !args.worker || args.server_token {
        return Ok(None);
    }

    let password = match agent_password(config.settings())? {
        Some(password) => Some(password),
        None => agent_password(&k3s.all)?,
    };
    Ok(password.as_deref().map(token::agent_token))
}

/// Returns the `server` URL for the new board: `--host`, or else the cluster address, or else this
/// server's address. If the new card replaces this very board, another server's address is used.
fn server_url(
    config: &Config,
    args: &NewBoardArgs,
    shared: Option<Ipv4Addr>,
) -> Result<String, CommandFailure> {
    let is_own =
        args.board.as_ref().is_some_and(|name| name.eq_ignore_ascii_case(&config.node_name));
    let found = if let Some(address) = shared {
        Some(address.to_string())
    } else if is_own {
        let seen = k3s_server_cluster::join::flags::seen(&host::env(), &config.db_dir);
        let others = seen.ok().flatten().unwrap_or_default().client_urls;
        others.iter().find_map(|url| Some(ServerUrl::parse(url).ok()?.host().to_owned()))
    } else {
        config.node_ips.first().map(IpAddr::to_string)
    };
    let host = args.host.clone().or(found).ok_or_else(|| {
        CommandFailure::failed("cannot determine a server address for the new board")
            .fix("specify the address with --host")
    })?;
    let host =
        if host.contains(':') && !host.starts_with('[') { format!("[{host}]") } else { host };
    // A joining server treats port 6443 as an alias for the peer port.
    let port = if args.worker { config.text("https-listen-port") } else { "6443" };
    Ok(format!("https://{host}:{port}"))
}

/// Prints the merged configuration. The text output is itself a valid configuration file, except
/// that secrets are redacted.
fn show(config: &Config, format: OutputFormat, all: bool, out: &mut dyn Write) -> io::Result<()> {
    let rows: Vec<(&'static ConfigKey, Json)> = KEYS
        .iter()
        .filter(|key| !matches!(key.role, KeyRole::Renamed(_)) && key.name != "config")
        .filter(|key| all || !config.settings().items(key.name).is_empty())
        .map(|key| (key, value(key, config)))
        .collect();
    match format {
        OutputFormat::Json => {
            let keys: serde_json::Map<String, Json> = rows
                .into_iter()
                .map(|(key, value)| {
                    let entry =
                        json!({ "value": value, "origin": origin(&config.origin(key.name)) });
                    (key.name.to_owned(), entry)
                })
                .collect();
            writeln!(out, "{:#}", json!({ "files": config.files(), "keys": keys }))
        }
        OutputFormat::Text | OutputFormat::Yaml => {
            for file in config.files() {
                writeln!(out, "# read: {file}")?;
            }
            for (key, value) in rows {
                writeln!(out, "{}: {value}  # {}", key.name, config.origin(key.name))?;
            }
            Ok(())
        }
    }
}

fn value(key: &ConfigKey, config: &Config) -> Json {
    let one = |text: &str| {
        if key.is_secret() && !text.is_empty() {
            json!(REDACTED)
        } else if key.kind == ValueKind::Bool {
            json!(config.boolean(key.name))
        } else if let (ValueKind::Int(..), Ok(number)) = (key.kind, text.parse::<i64>()) {
            json!(number)
        } else {
            json!(redaction::redacted(key, text))
        }
    };
    let network = &config.network;
    match key.name {
        "cluster-cidr" => json!(texts(&network.cluster_cidrs)),
        "service-cidr" => json!(texts(&network.service_cidrs)),
        "cluster-dns" => json!(texts(&network.cluster_dns)),
        "etcd-s3-retention" if config.settings().one(key.name).is_none() => {
            one(config.text("etcd-snapshot-retention"))
        }
        _ if key.is_list() => config.texts(key.name).into_iter().map(one).collect(),
        _ => one(config.text(key.name)),
    }
}

fn texts<T: ToString>(items: &[T]) -> Vec<String> {
    items.iter().map(ToString::to_string).collect()
}
