//! The `k3s-server` program.

use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use k3s_server::admin::check::{NotAsked, Sources, Verdict, ask_cluster, refusal};
use k3s_server::admin::{self, Action, AdminError};
use k3s_server::cli::{self, Failure, Format, Programs, RepairArguments, WalArguments, confirm};
use k3s_server::client::{self, Connection};
use k3s_server::config::{Config, Loaded};
use k3s_server::data_dir;
use k3s_server::env::account::become_owner;
use k3s_server::env::host;
use k3s_server::identity::Identity;
use k3s_server::import::offer::Refusal;
use k3s_server::import::{self, CommandError};
use k3s_server::join::{self, flags};
use k3s_server::k3s::{self, Places, worker};
use k3s_server::listen::Inherited;
use k3s_server::pki::Owner;
use k3s_server::recovery::configured_server::Question;
use k3s_server::rollout;
use k3s_server::server;
use k3s_server::systemd::Notifier;

/// What the command line hands over to the rest of the program.
struct Assembly;

impl Programs for Assembly {
    fn server(&self, loaded: Loaded) -> Result<(), Failure> {
        if worker::is_worker(&loaded.config) {
            return run_worker(&loaded);
        }
        server::run(&loaded).map_err(|ended| {
            let mut failure = failure(ended.error);
            if ended.told {
                failure.text.clear();
            }
            failure
        })
    }

    fn refused(&self, problems: &str) -> bool {
        server::refuse(problems)
    }

    fn check(&self, config: &Config, server_named: bool) -> Verdict {
        let identity = Identity::load(&host::env(), &config.db_dir);
        let on_disk = identity.as_ref().ok().copied().flatten();
        let disk = || match &identity {
            Err(error) => Err(NotAsked::for_now(error)),
            Ok(_) => data_dir::recorded_flags(&config.db_dir).map_err(NotAsked::for_now),
        };
        let cluster = || ask_cluster(config, Arc::new(join::Network));
        let seen = flags::seen(&host::env(), &config.db_dir).ok().flatten().unwrap_or_default();
        let others = seen.client_urls;
        let neighbour = || {
            let identity = on_disk?;
            let own = Owner { cluster: identity.cluster, node: identity.node };
            let question = Question::of(config, own)?;
            client::block_on(question.ask(&join::Network)).ok().flatten()
        };
        let removed = || {
            let asked = Connection::of(config);
            client::block_on(asked.ask_any_removed(&others)).ok().flatten()
        };
        let sources = Sources {
            on_disk,
            others: others.clone(),
            disk: &disk,
            cluster: &cluster,
            neighbour: &neighbour,
            removed: &removed,
            objection: &|| objection(config),
            named: server_named,
        };
        admin::check::check(config, &sources)
    }

    fn admin(
        &self,
        connection: &Connection,
        action: &Action,
        format: admin::Format,
        out: &mut dyn Write,
    ) -> Result<(), Failure> {
        admin::run(connection, action, format, &confirm, out).map_err(not_administered)
    }

    fn status(
        &self,
        config: &Config,
        connection: &Connection,
        format: admin::Format,
        again: Option<Duration>,
        out: &mut dyn Write,
    ) -> Result<(), Failure> {
        let serves = admin::status::run(config, connection, format, again, out);
        let serves = serves.map_err(not_administered)?;
        // What is wrong was printed.
        if serves { Ok(()) } else { Err(failed("")) }
    }

    fn join(&self, config: &Config, yes: bool, out: &mut dyn Write) -> Result<(), Failure> {
        become_owner(&config.db_dir).map_err(failed)?;
        let refusal = || match refusal(config, Arc::new(join::Network)) {
            Some(refusal) if refusal.certain => Some(refusal.text),
            Some(doubt) => {
                // It may be there when this server starts.
                drop(writeln!(io::stderr(), "that cluster cannot be asked now: {doubt}"));
                None
            }
            None => None,
        };
        k3s_server::recovery::command::run(&host::env(), config, yes, &refusal, &confirm, out)
            .map_err(|error| {
                let failure = if error.is_configuration() {
                    Failure::configuration(error.to_string())
                } else {
                    failed(&error)
                };
                failure.remedied(error.remedy())
            })
    }

    fn wal_verify(&self, arguments: &WalArguments, out: &mut dyn Write) -> Result<(), Failure> {
        let json = arguments.format == Format::Json;
        data_dir::verify(&arguments.directory, json, out).map_err(not_shown)
    }

    fn wal_dump(&self, arguments: &WalArguments, out: &mut dyn Write) -> Result<(), Failure> {
        let json = arguments.format == Format::Json;
        data_dir::dump(&arguments.directory, json, out).map_err(not_shown)
    }

    fn wal_repair(&self, arguments: &RepairArguments, out: &mut dyn Write) -> Result<(), Failure> {
        become_owner(&arguments.directory).map_err(failed)?;
        data_dir::repair(&arguments.directory, arguments.accept_data_loss, out)
            .map_err(|error| failed(&error).remedied(error.remedy()))
    }

    fn import(
        &self,
        config: &Config,
        request: &import::Request,
        out: &mut dyn Write,
    ) -> Result<(), Failure> {
        let objection = objection(config);
        let objection = objection.map(|(why, fix)| Refusal { why, fix, again: false });
        import::run(config, request, objection, out).map_err(not_imported)
    }

    fn verify_backup(&self, config: &Config, backup: &Path) -> Result<String, Failure> {
        client::block_on(k3s_server::restore::verify(config, &host::env(), backup))?
            .map_err(|error| failed(&error).remedied(error.remedy()))
    }

    fn import_take(&self, directory: &Path) -> Result<(), Failure> {
        import::take(directory).map_err(not_imported)
    }
}

/// Why the data of this board's K3s cannot go on under this configuration, and what to do.
fn objection(config: &Config) -> Option<(String, String)> {
    k3s::existing::differences::objection(
        config,
        &k3s::existing::effective::Effective::read(&Places::default()),
    )
}

fn not_imported(error: CommandError) -> Failure {
    let remedy = error.remedy();
    let failure = match error {
        // Decides itself whether that is one: `| head` has seen enough.
        CommandError::Io(error) if error.kind() == io::ErrorKind::BrokenPipe => {
            Failure::from(error)
        }
        CommandError::Io(_) | CommandError::Refused(_) => failed(error),
    };
    failure.remedied(remedy)
}

/// A board that runs pods and holds no datastore.
fn run_worker(loaded: &Loaded) -> Result<(), Failure> {
    let (config, env) = (&loaded.config, host::env());
    let identity = Identity::load(&env, &config.db_dir).map_err(failed)?;
    if let Some(problem) = worker::obstacle(config, identity.is_some()) {
        return Err(Failure::configuration(problem.to_string()));
    }
    // The server that it was until now listened for clients; a worker does not.
    drop(Inherited::from_environment());
    Notifier::from_environment().has_taken_over();
    worker::run(loaded, &*env.clock, rollout::worker::run(config, &env)).map_err(failed)
}

fn failed(error: impl ToString) -> Failure {
    Failure::failed(error.to_string())
}

fn not_administered(error: AdminError) -> Failure {
    let remedy = error.remedy();
    let failure = match error {
        // Decides itself whether that is one: `| head` has seen enough.
        AdminError::Io(error) => Failure::from(error),
        AdminError::Connection(_)
        | AdminError::Refused(_)
        | AdminError::Waits { .. }
        | AdminError::Member(_)
        | AdminError::Rollout(_)
        | AdminError::NotConfirmed => failed(error),
    };
    failure.remedied(remedy)
}

fn not_shown(error: data_dir::ToolError) -> Failure {
    let seen_enough = |error: &io::Error| error.kind() == io::ErrorKind::BrokenPipe;
    if matches!(&error, data_dir::ToolError::Io(error) if seen_enough(error)) {
        return io::Error::from(io::ErrorKind::BrokenPipe).into();
    }
    failed(error)
}

fn failure(error: server::RunError) -> Failure {
    let remedy = error.remedy();
    let failure = if error.is_configuration() {
        Failure::configuration(error.to_string())
    } else {
        failed(&error)
    };
    failure.remedied(remedy)
}

fn main() -> ExitCode {
    cli::run(&Assembly)
}
