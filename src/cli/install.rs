//! `install`: sets a board up from the flags and variables of K3s' own installer. `install.sh` runs
//! it twice: as a dry run before it changes anything, and after it has installed the packages.
//!
//! # Invariants
//!
//! - Every flag and variable reaches the configuration, is refused, or is named as left out.
//! - A configuration that is there is never replaced: rollouts and the owner edit it.

use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::time::Duration;

use clap::Args;

use super::call::Call;
use super::failure::{CommandFailure, Exit, failed};
use super::k3s::install::{ON_BOOT_PARTITION, finish, teller};
use super::options::{AFTER_HELP, given, with_keys, with_two_dashes};
use k3s_server_base::env::host;
use k3s_server_cluster::client::block_on;
use k3s_server_cluster::identity;
use k3s_server_cluster::token::{Token, TokenError};
use k3s_server_host::systemctl;
use k3s_server_k3s::detect::Installation;
use k3s_server_k3s::existing_config::differences::same;
use k3s_server_k3s::existing_config::effective::{Effective, texts};
use k3s_server_k3s::handover::config_owner;
use k3s_server_k3s::handover::settings::{self, K3sSetting};
use k3s_server_k3s::install::release::{CHANNELS, K3sVersion, RELEASES};
use k3s_server_k3s::install::{self, BinaryChange, InstallError};
use k3s_server_k3s::{K3sPaths, grant, program, worker};
use k3s_server_settings::config::keys::{self, KEYS};
use k3s_server_settings::config::{
    self, CommandLineArgument, Config, ConfigKey, ConfigSources, Item, ProblemSeverity, Settings,
    TokenSource, Variables, kinds,
};

const VERSION: &str = "INSTALL_K3S_VERSION";
const CHANNEL: &str = "INSTALL_K3S_CHANNEL";
const EXEC: &str = "INSTALL_K3S_EXEC";
const SKIP_DOWNLOAD: &str = "INSTALL_K3S_SKIP_DOWNLOAD";
const SKIP_START: &str = "INSTALL_K3S_SKIP_START";
const SUPPORTED: [&str; 5] = [VERSION, CHANNEL, EXEC, SKIP_DOWNLOAD, SKIP_START];

/// Keys that say what one start does, or where the file is.
const NOT_FOR_A_FILE: [&str; 3] = ["config", "cluster-reset", "cluster-reset-restore-path"];

/// What a worker acts on, besides the keys of `k3s agent`.
const OF_A_WORKER: [&str; 7] =
    ["agent", "server", "token", "token-file", "db-dir", "k3s-mirror", "renew-certificates"];

/// Keys that decide which cluster a board belongs to. In K3s' own files they have no effect here.
const FOUNDING: [&str; 3] = ["server", "token", "token-file"];

const PATIENCE: Duration = Duration::from_secs(180);

/// Configure this board and install K3s, using the arguments of K3s' installer
///
/// install.sh runs this command. It writes the flags and K3S_ variables to /etc/k3s/config.yaml,
/// installs K3s, and starts both k3s-server and K3s. An existing configuration file is kept and
/// must agree with the arguments. If neither `server` nor `agent` is given, setting K3S_URL makes
/// this board a worker. K3s is downloaded from --k3s-mirror if that is set.
///
/// INSTALL_K3S_VERSION or INSTALL_K3S_CHANNEL selects the K3s release. INSTALL_K3S_EXEC holds
/// arguments that are placed before the others. INSTALL_K3S_SKIP_DOWNLOAD=true keeps the installed
/// K3s, and INSTALL_K3S_SKIP_START=true starts nothing. Any other INSTALL_K3S_ variable is
/// rejected.
#[derive(Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct InstallArgs {
    /// Validate the arguments and this board without changing anything
    #[arg(long)]
    dry_run: bool,
    /// `server` or `agent`, followed by the flags of `k3s server`
    #[arg(value_name = "ARGUMENT", num_args = 0.., trailing_var_arg = true)]
    #[arg(allow_hyphen_values = true)]
    arguments: Vec<String>,
}

pub(super) fn run(args: &InstallArgs, call: &mut Call<'_>) -> Result<(), CommandFailure> {
    let line = Line::read(&args.arguments, &call.world.variables)?;
    // The unit has neither the flags nor the variables.
    let files =
        ConfigSources { command_line: Vec::new(), environment: Variables::new(), ..call.request() };
    let Plan { config, file } = plan(&line, files.clone())?;
    beside_k3s(&config, &call.places())?;
    let download = download(&line, &config)?;
    if args.dry_run {
        return Ok(writeln!(call.out, "nothing stands in the way; nothing was changed")?);
    }
    let (path, mut say) = (&call.world.paths.default_file, teller(call.out));
    line.left_out.iter().for_each(|what| say(format!("left out: {what}")));
    // K3s first: a board with a configuration founds or joins a cluster at its next boot.
    let change = match download {
        Some(request) => block_on(install::install(&host::env(), &request, &mut say))?,
        None => Ok(BinaryChange::Kept),
    };
    let change = change.map_err(not_installed)?;
    if let Some(text) = file {
        // It may still wait for a cluster by a file that the owner has removed since.
        if systemctl::is_booted() {
            systemctl::run(&["stop", systemctl::DATASTORE]).map_err(failed)?;
        }
        let written = grant::file(&config, path, &text);
        written.map_err(|error| failed(format!("{}: {error}", path.display())))?;
        say(format!("wrote {}", path.display()));
    }
    let warnings = config::load(&files).map_or_else(|errors| errors, |loaded| loaded.problems);
    warnings.iter().for_each(|problem| say(problem.to_string()));
    drop(say);
    finish(call, change, (!line.skips_start).then_some(PATIENCE))
}

/// What the arguments and variables ask for.
struct Line {
    /// With old names followed, and without what is left out.
    settings: Vec<CommandLineArgument>,
    /// What has no effect.
    left_out: Vec<String>,
    version: Option<K3sVersion>,
    channel: Option<String>,
    skips_download: bool,
    skips_start: bool,
}

fn usage(text: impl Into<String>) -> CommandFailure {
    CommandFailure { exit: Exit::Usage, ..CommandFailure::failed(text) }
}

impl Line {
    fn read(arguments: &[String], variables: &Variables) -> Result<Self, CommandFailure> {
        // As in K3s' installer, an empty one is not set.
        let mut variables = variables.clone();
        variables.retain(|name, value| !value.is_empty() && !name.starts_with("AWS_"));
        variables.remove("STATE_DIRECTORY");
        let names = || variables.keys().map(String::as_str);
        let is_refused =
            |name: &&str| name.starts_with("INSTALL_K3S_") && !SUPPORTED.contains(name);
        let refused: Vec<&str> = names().filter(is_refused).collect();
        if !refused.is_empty() {
            let (found, supported) = (refused.join(", "), SUPPORTED.join(", "));
            return Err(usage(format!("not supported: found {found}, expected only {supported}"))
                .fix("run the line without it"));
        }
        let wrong = |name: &str, expected: &str| {
            usage(format!("{name} is wrong: found {:?}, {expected}", variables[name]))
        };
        let is_on = |name: &str| {
            let found = variables.get(name).map_or(Ok(false), |text| kinds::boolean(text));
            found.map_err(|_| wrong(name, "expected true or false"))
        };
        let version = variables.get(VERSION).map(|text| text.parse());
        let version = version.transpose().map_err(|expected| wrong(VERSION, expected))?;
        let channel = variables.get(CHANNEL).cloned();
        let is_plain = |one: char| one.is_ascii_alphanumeric() || ".-".contains(one);
        if channel.as_ref().is_some_and(|name| !name.chars().all(is_plain)) {
            return Err(wrong(CHANNEL, "expected a channel such as stable or v1.36"));
        }
        let exec = words(variables.get(EXEC).map_or("", String::as_str))?;
        let (settings, mut left_out) = settings(&[&exec, arguments].concat(), &variables)?;

        let is_read = |name: &&str| KEYS.iter().any(|key| key.environment.contains(name));
        let is_for_k3s = |name: &&str| name.starts_with("K3S_") || name.starts_with("CONTAINERD_");
        let unread = names().filter(is_for_k3s).filter(|name| !is_read(name));
        left_out
            .extend(unread.map(|name| format!("{name}: K3s gets variables from /etc/default/k3s")));
        let (skips_download, skips_start) = (is_on(SKIP_DOWNLOAD)?, is_on(SKIP_START)?);
        // The first one that is set wins, as in K3s' installer.
        let sources = [
            (SKIP_DOWNLOAD, skips_download),
            (VERSION, version.is_some()),
            (CHANNEL, channel.is_some()),
        ];
        let mut set = sources.into_iter().filter_map(|(name, is_set)| is_set.then_some(name));
        let first = set.next().unwrap_or_default();
        left_out.extend(set.map(|name| format!("{name}: {first} is set")));
        Ok(Self { settings, left_out, version, channel, skips_download, skips_start })
    }
}

/// Splits as K3s' installer does: at white space outside of quotes, and nothing is expanded.
fn words(text: &str) -> Result<Vec<String>, CommandFailure> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    for one in text.chars() {
        match quote {
            Some(open) if open == one => quote = None,
            None if one == '"' || one == '\'' => {
                (quote, word) = (Some(one), word.or(Some(String::new())))
            }
            None if one.is_ascii_whitespace() => words.extend(word.take()),
            Some(_) | None => word.get_or_insert_default().push(one),
        }
    }
    if let Some(open) = quote {
        return Err(usage(format!(
            "{EXEC} is wrong: found an opening {open}, expected a closing one, too"
        )));
    }
    words.extend(word);
    Ok(words)
}

/// The settings of `[server|agent] FLAGS…` and of the variables, and what a worker has no use for.
fn settings(
    words: &[String],
    variables: &Variables,
) -> Result<(Vec<CommandLineArgument>, Vec<String>), CommandFailure> {
    let (is_agent, flags) = match words.split_first() {
        Some((first, flags)) if first == "server" || first == "agent" => (first == "agent", flags),
        Some((first, _)) if !first.starts_with('-') => {
            // The word may be a token.
            return Err(usage("the first argument is wrong: expected `server`, `agent` or a flag"));
        }
        Some(_) | None => (variables.contains_key("K3S_URL"), words),
    };
    let flags = is_agent.then_some("--agent").into_iter().chain(flags.iter().map(String::as_str));
    let flags: Vec<OsString> = flags.map(OsString::from).collect();
    let parser = clap::Command::new("install").no_binary_name(true).disable_help_flag(true);
    let matches = with_keys(parser, true)
        .override_usage("install.sh [server|agent] [FLAGS OF k3s server]")
        .try_get_matches_from(with_two_dashes(&flags))
        .map_err(|error| usage(error.render().to_string().trim_end()))?;
    let mut flags = given(&matches);
    flags.iter_mut().for_each(|flag| flag.key = keys::resolve(flag.key));
    let merged = Settings::merge(&[], &flags, variables);
    let is_worker = merged.one("agent").is_some_and(|it| kinds::boolean(&it.text) == Ok(true));

    let (mut settings, mut left_out) = (Vec::new(), Vec::new());
    for (key, items) in merged.set() {
        // The file's reader trims, too.
        let trimmed = |item: &Item| Item { text: item.text.trim().to_owned(), ..item.clone() };
        let (name, origin) = (key.name, merged.origin(key.name));
        if NOT_FOR_A_FILE.contains(&name) {
            return Err(usage(format!(
                "{origin}: not supported: {name} is no setting of a new board"
            ))
            .fix("run the line without it"));
        } else if is_worker && !key.agent && !OF_A_WORKER.contains(&name) {
            left_out.push(format!("{name}: a worker has no use for it"));
        } else {
            settings.push(CommandLineArgument { key, items: items.iter().map(trimmed).collect() });
        }
    }
    Ok((settings, left_out))
}

/// What becomes of a line on this board.
struct Plan {
    /// What the board will run with.
    config: Config,
    /// The text of the configuration file, unless there is one.
    file: Option<String>,
}

fn plan(line: &Line, mut request: ConfigSources) -> Result<Plan, CommandFailure> {
    let (written, path) = (config::written(&request), request.paths.default_file.clone());
    let theirs = |key: &ConfigKey| texts(written.items(key.name));
    let mut new = line.settings.clone();
    new.retain(|one| !same(one.key, &texts(&one.items), &theirs(one.key)));
    // A drop-in would win over the new file.
    let differing = new.iter().filter(|one| path.exists() || !theirs(one.key).is_empty());
    let differing: Vec<&str> = differing.map(|one| one.key.name).collect();
    if !differing.is_empty() {
        let (path, keys) = (path.display(), differing.join(", "));
        return Err(CommandFailure::configuration(format!(
            "this board is configured already, and differs from this line in: {keys}"
        ))
        .fix(format!(
            "edit {path} or its drop-ins instead; on a board that has not joined a cluster, remove them and run the line again"
        )));
    }
    request.command_line.clone_from(&new);
    let loaded = config::load(&request).map_err(|all| {
        let errors = all.iter().filter(|problem| problem.severity == ProblemSeverity::Error);
        CommandFailure::configuration(
            errors.map(ToString::to_string).collect::<Vec<_>>().join("\n"),
        )
    });
    let config = loaded?.config;
    let is_member = config.db_dir.join(identity::FILE).exists();
    if let Some(problem) =
        worker::obstacle(&config, is_member).filter(|_| worker::is_worker(&config))
    {
        return Err(CommandFailure::configuration(problem.to_string()));
    }
    check_token(&config)?;
    let file = if path.exists() { None } else { Some(file(&new)?) };
    Ok(Plan { config, file })
}

/// The daemon would say the same, but only after the packages are installed.
fn check_token(config: &Config) -> Result<(), CommandFailure> {
    let text = match &config.token {
        Some(TokenSource::Inline(secret)) => Some(secret.expose().to_owned()),
        // It may appear later.
        Some(TokenSource::File(path)) => fs::read_to_string(path).ok(),
        Some(TokenSource::Credential(_)) | None => None,
    };
    match text.and_then(|text| Token::parse(&text).err()) {
        Some(TokenError::Agent | TokenError::Bootstrap) if worker::is_worker(config) => Ok(()),
        Some(error) => Err(CommandFailure::configuration(error.to_string()).fix(error.remedy())),
        None => Ok(()),
    }
}

/// The text of the file, if every value reads back as it was given.
fn file(given: &[CommandLineArgument]) -> Result<String, CommandFailure> {
    let mut all = Vec::new();
    for CommandLineArgument { key, items } in given {
        let setting = [K3sSetting::new(key.name, texts(items))];
        let (layer, _) = config::read_layer("", settings::file(&[], &setting).as_bytes());
        if texts(Settings::merge(&[layer], &[], &Variables::new()).items(key.name)) != texts(items)
        {
            let name = key.name;
            return Err(usage(format!(
                "{name} is wrong: found a control character, expected text"
            )));
        }
        all.extend(setting);
    }
    let head = "From the line that installed this board; yours to edit. See k3s-server.yaml(5).";
    Ok(settings::file(&[head.to_owned()], &all))
}

/// Refuses a board whose K3s, or whose boot partition, has other plans.
fn beside_k3s(config: &Config, places: &K3sPaths) -> Result<(), CommandFailure> {
    if places.is_handed_over() {
        return Ok(());
    }
    let effective = Effective::of(config, places);
    let data_dir = &effective.with_data_dir(config).data_dir;
    let state = config_owner::look(places, &effective, data_dir, &config.db_dir).state;
    let units = [false, true].into_iter().filter_map(|role| Installation::find(places, role));
    let unit = units.filter(|found| found.is_foreign).map(|found| found.unit).next();
    if let Some(found) = unit.or(state.map(|path| path.display().to_string())) {
        return Err(failed(format!("this board has a K3s already: found {found}")).fix(
            "install the packages alone, with `sh -s - packages` at the end of the line; then \
             `k3s-server import --dry-run` tells what an import brings over, and \
             /usr/share/doc/k3s-server/docs/import.md has its steps",
        ));
    }
    let on_card = fs::read(ON_BOOT_PARTITION).unwrap_or_default();
    let is_unadopted = !config::read_layer("", &on_card).0.assignments.is_empty()
        && !config.files().iter().any(|file| Path::new(file) == Path::new(keys::DEFAULT_FILE));
    let is_lost =
        |key: &&str| effective.files.one(key).is_some() && config.settings().one(key).is_none();
    let other = FOUNDING.into_iter().find(is_lost).map(|key| effective.source(key));
    match other.or(is_unadopted.then(|| ON_BOOT_PARTITION.into())) {
        Some(file) => Err(CommandFailure::configuration(format!(
            "{} also says which cluster this board belongs to",
            file.display()
        ))
        .fix("move its settings to this line, and run the line again")),
        None => Ok(()),
    }
}

/// The K3s to install; `None` for the one that is there.
fn download(
    line: &Line,
    config: &Config,
) -> Result<Option<install::InstallRequest>, CommandFailure> {
    if line.skips_download {
        let path = program::path();
        let lacks =
            format!("{SKIP_DOWNLOAD} is set, and {} is no K3s that runs here", path.display());
        let lacks = failed(lacks).fix("run the line without it");
        return program::version().map(|_| None).ok_or(lacks);
    }
    let mirror = Some(config.text("k3s-mirror")).filter(|mirror| !mirror.is_empty());
    let channel = line.channel.as_ref().filter(|_| line.version.is_none());
    let newest = channel.map(|name| install::newest_in(mirror.unwrap_or(CHANNELS), name));
    let version = newest.transpose().map_err(not_installed)?.or(line.version);
    let releases = mirror.unwrap_or(RELEASES).to_owned();
    Ok(Some(install::InstallRequest {
        file: None,
        version,
        checksum: None,
        releases,
        replace: false,
    }))
}

/// The error's own remedy names flags of `k3s install`, which this line does not have.
fn not_installed(error: InstallError) -> CommandFailure {
    failed(error).fix(
        "run the line again as root, with a release that exists; or put K3s in place with \
         `k3s-server k3s install`, and add INSTALL_K3S_SKIP_DOWNLOAD=true",
    )
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;
    use k3s_server_settings::config::{ConfigPaths, Host};

    const TOKEN: (&str, &str) = ("K3S_TOKEN", "a-long-random-text");
    const URL: (&str, &str) = ("K3S_URL", "https://pi-0:6443");

    /// The file and what is left out, or the refusal, on a board with these files.
    fn on(files: &[(&str, &str)], arguments: &[&str], variables: &[(&str, &str)]) -> String {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("config.yaml.d")).unwrap();
        for (name, text) in files {
            k3s_server_base::env::small_file::publish(
                &dir.path().join(name),
                text.as_bytes(),
                0o600,
            )
            .unwrap();
        }
        let default_file = dir.path().join("config.yaml");
        let request = ConfigSources {
            command_line: Vec::new(),
            environment: Variables::new(),
            host: Host { name: Some("pi-1".to_owned()), ..Host::default() },
            paths: ConfigPaths { default_file, upstream_file: dir.path().join("none") },
        };
        let arguments: Vec<String> = arguments.iter().map(|&word| word.to_owned()).collect();
        let variables =
            variables.iter().map(|&(name, value)| (name.into(), value.into())).collect();
        let line = Line::read(&arguments, &variables);
        match line.and_then(|line| Ok((plan(&line, request)?.file, line.left_out))) {
            Ok((file, left_out)) => {
                let file = file.unwrap_or_else(|| "#\nstays".to_owned());
                let lines = file.lines().skip(1).map(str::to_owned).chain(left_out);
                lines.map(|line| line + "\n").collect()
            }
            Err(failure) => format!("{:?}: {failure}\n", failure.exit),
        }
    }

    #[test]
    fn lines_of_k3s_manual_become_files() {
        let exec = (EXEC, "server --disable traefik --node-label 'a=b c' -o \"/x y\"");
        let lines = [
            on(&[], &[], &[("AWS_ACCESS_KEY_ID", "the owner's"), ("INSTALL_K3S_NAME", "")]),
            on(&[], &["server", "-cluster-init"], &[TOKEN]),
            on(&[], &["server"], &[TOKEN, URL]),
            on(&[], &["--node-name=w"], &[TOKEN, URL, ("K3S_KUBECONFIG_MODE", "644")]),
            on(&[], &["agent", "-s", URL.1, "-t", "abcdef.0123456789abcdef"], &[TOKEN]),
            on(&[], &["--disable=servicelb", "--kube-controller-arg", "v=2"], &[exec]),
            on(&[], &[], &[(VERSION, "v1.36.4+k3s1"), (CHANNEL, "stable"), ("K3S_X", "1")]),
        ];
        expect![[r#"
            ---
            token: "a-long-random-text"
            cluster-init: "true"
            ---
            token: "a-long-random-text"
            server: "https://pi-0:6443"
            ---
            token: "a-long-random-text"
            server: "https://pi-0:6443"
            agent: "true"
            node-name: "w"
            write-kubeconfig-mode: a worker has no use for it
            ---
            token: "abcdef.0123456789abcdef"
            server: "https://pi-0:6443"
            agent: "true"
            ---
            disable: ["traefik", "servicelb"]
            write-kubeconfig: "/x y"
            kube-controller-manager-arg: ["v=2"]
            node-label: ["a=b c"]
            ---
            K3S_X: K3s gets variables from /etc/default/k3s
            INSTALL_K3S_CHANNEL: INSTALL_K3S_VERSION is set
        "#]]
        .assert_eq(&lines.join("---\n"));
    }

    #[test]
    fn text_stays_text() {
        for token in ["012345678901", "a\"b'c\\d#e:{f}$(g)", "*anchor&[1,2]!!"] {
            let file = on(&[], &[], &[("K3S_TOKEN", token)]);
            let (layer, _) = config::parse_text("", file.as_bytes()).unwrap();
            assert_eq!(layer.assignments[0].items[0].text, token);
        }
        let file = on(&[], &["--node-taint", "a\nserver: x"], &[]);
        assert_eq!(file, "node-taint: [\"a\\nserver: x\"]\n");
    }

    #[test]
    fn what_cannot_be_done_is_refused_by_name() {
        let lines = [
            on(&[], &[], &[("INSTALL_K3S_NAME", "x"), ("INSTALL_K3S_BIN_DIR", "/opt")]),
            on(&[], &[], &[(VERSION, "1.36")]),
            on(&[], &[], &[(CHANNEL, "../x")]),
            on(&[], &[], &[(SKIP_START, "later")]),
            on(&[], &[], &[(EXEC, "--token 'open")]),
            on(&[], &["sever"], &[]),
            on(&[], &["--cluster-int"], &[]),
            on(&[], &["--help"], &[]),
            on(&[], &["--cluster-reset"], &[]),
            on(&[], &[], &[("K3S_CONFIG_FILE", "/x")]),
            on(&[], &["--cluster-cidr=x"], &[]),
            on(&[], &["--node-taint=a\u{7f}b"], &[]),
            on(&[], &[], &[("K3S_TOKEN", "SECRET")]),
            on(&[], &[], &[("K3S_TOKEN", "SECRET"), URL]),
            on(&[], &["agent"], &[TOKEN]),
        ];
        expect![[r#"
            Usage: not supported: found INSTALL_K3S_BIN_DIR, INSTALL_K3S_NAME, expected only INSTALL_K3S_VERSION, INSTALL_K3S_CHANNEL, INSTALL_K3S_EXEC, INSTALL_K3S_SKIP_DOWNLOAD, INSTALL_K3S_SKIP_START
            Usage: INSTALL_K3S_VERSION is wrong: found "1.36", expected a release of K3s such as v1.36.3+k3s1
            Usage: INSTALL_K3S_CHANNEL is wrong: found "../x", expected a channel such as stable or v1.36
            Usage: INSTALL_K3S_SKIP_START is wrong: found "later", expected true or false
            Usage: INSTALL_K3S_EXEC is wrong: found an opening ', expected a closing one, too
            Usage: the first argument is wrong: expected `server`, `agent` or a flag
            Usage: error: unexpected argument '--cluster-int' found

              tip: a similar argument exists: '--cluster-init'

            Usage: install.sh [server|agent] [FLAGS OF k3s server]
            Usage: error: unexpected argument '--help' found

            Usage: install.sh [server|agent] [FLAGS OF k3s server]
            Usage: command line: not supported: cluster-reset is no setting of a new board
            Usage: environment variable K3S_CONFIG_FILE: not supported: config is no setting of a new board
            Configuration: command line: cluster-cidr is not a network: found x, expected a network such as 10.42.0.0/16 or fd00:42::/56
              fix: correct the value of `cluster-cidr`, or remove it to get the default
            Usage: node-taint is wrong: found a control character, expected text
            Configuration: the token's password is too short: found 6 characters, expected at least 12
            Configuration: the token's password is too short: found 6 characters, expected at least 12
            Configuration: command line: `agent` needs `server` and `token`
              fix: add `server: https://HOST:6443` and `token:`, as on the other boards
        "#]].assert_eq(&lines.concat());
    }

    #[test]
    fn configuration_that_is_there_stays_and_must_agree() {
        let own = "cluster-init: yes\ntoken: a-long-random-text\ncluster-cidr: 10.9.0.0/16\n";
        let (file, dropin) = ([("config.yaml", own)], [("config.yaml.d/a.yaml", own)]);
        let line = ["--cluster-init", "--cluster-cidr=10.9.0.0/16"];
        let other = ("K3S_TOKEN", "another-long-text");

        assert_eq!(on(&file, &line, &[TOKEN]), "stays\n");
        assert_eq!(on(&file, &[], &[]), "stays\n");
        assert!(on(&file, &["--debug"], &[other]).ends_with("this line in: token, debug\n"));
        assert_eq!(on(&dropin, &["--debug"], &[TOKEN]), "debug: \"true\"\n");
        assert!(on(&dropin, &["--debug"], &[other]).ends_with("this line in: token\n"));
    }
}
