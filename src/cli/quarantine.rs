//! `k3s-server quarantine`: lists and deletes this server's quarantined data.

use std::io;
use std::path::Path;

use clap::Subcommand;
use serde_json::{Value as Json, json};

use super::call::CommandContext;
use super::failure::{CommandFailure, failed};
use super::options::{AFTER_HELP, ConfigFlags, OutputFormat, TableOrJson};
use super::prompt::confirm;
use super::table;
use k3s_server_base::env::account::become_owner;
use k3s_server_base::env::host;
use k3s_server_base::formatting::{one_line, size, span, to_the_minute, unix};
use k3s_server_base::proto::node::QuarantinedData;
use k3s_server_cluster::client::block_on;
use k3s_server_data::recovery::inventory;
use k3s_server_data::recovery::quarantined::{self, QuarantineDirectory};
use k3s_server_data::restore::{OtherCopy, other_copies};
use k3s_server_settings::config::Config;

/// List or delete this server's quarantined data
///
/// A server quarantines its data before a restore, a join or a resync. `k3s-server restore NAME`
/// brings that data back. Only this command deletes it.
#[derive(Subcommand)]
pub(super) enum QuarantineCommand {
    /// List the quarantine directories with their age, size and last write
    #[command(after_help = AFTER_HELP)]
    List {
        #[command(flatten)]
        keys: ConfigFlags,
        #[command(flatten)]
        format: TableOrJson,
    },
    /// Delete quarantine directories permanently
    ///
    /// Warns if a directory is the only copy of some writes.
    #[command(after_help = AFTER_HELP)]
    Delete {
        #[command(flatten)]
        keys: ConfigFlags,
        /// A name from `quarantine list`
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}

pub(super) fn run(
    command: QuarantineCommand,
    call: &mut CommandContext<'_>,
) -> Result<(), CommandFailure> {
    let config = &call.config()?;
    let dir = &config.db_dir;
    // Root parses no file that the service can write.
    become_owner(dir).map_err(failed)?;
    let all = match quarantined::list(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        all => all.map_err(|error| failed(format!("{}: {error}", dir.display())))?,
    };
    match command {
        QuarantineCommand::List { format, .. } => list(call, dir, &all, format.output),
        QuarantineCommand::Delete { names, yes, .. } => delete(call, config, &all, &names, yes),
    }
}

fn list(
    call: &mut CommandContext<'_>,
    dir: &Path,
    directories: &[QuarantineDirectory],
    format: OutputFormat,
) -> Result<(), CommandFailure> {
    let env = host::env();
    let scratch = std::env::temp_dir();
    let mut contents = Vec::new();
    for directory in directories {
        contents.push(block_on(inventory::describe(&env, &dir.join(&directory.name), &scratch))?);
    }

    match format {
        OutputFormat::Json | OutputFormat::Yaml => {
            let mut json = as_json(directories);
            for (entry, content) in json.as_array_mut().into_iter().flatten().zip(&contents) {
                let data = content.as_ref().ok();
                entry["revision"] = json!(data.map(|data| data.revision));
                entry["last_write"] = json!(data.and_then(last_write));
            }
            writeln!(call.out, "{json:#}")?;
        }
        OutputFormat::Text if directories.is_empty() => {
            writeln!(call.out, "no data is quarantined")?
        }
        OutputFormat::Text => {
            let rows: Vec<_> = directories.iter().map(row).collect();
            table::draw(["NAME", "AGE", "SIZE", "WHAT"], &rows, call.out)?;

            // Two more columns would not fit beside the names.
            for (directory, content) in directories.iter().zip(&contents) {
                writeln!(call.out, "{}: {}", one_line(&directory.name), last_revision(content))?;
            }
        }
    }
    Ok(())
}

fn row(directory: &QuarantineDirectory) -> [String; 4] {
    [one_line(&directory.name), age(directory), size(directory.bytes), directory.holds.to_owned()]
}

/// Returns the time of the last write in seconds since 1970, if it is known.
fn last_write(data: &QuarantinedData) -> Option<i64> {
    let time = data.last_write.cast_signed();
    if time > 0 { Some(time) } else { None }
}

fn last_revision(content: &Result<QuarantinedData, String>) -> String {
    match content {
        Ok(data) => {
            let time = last_write(data).map_or("at an unknown time".to_owned(), to_the_minute);
            format!("last revision {}, written {time}", data.revision)
        }
        Err(why) => format!("last revision unknown: {why}"),
    }
}

fn delete(
    call: &mut CommandContext<'_>,
    config: &Config,
    all: &[QuarantineDirectory],
    names: &[String],
    yes: bool,
) -> Result<(), CommandFailure> {
    let dir = &config.db_dir;
    let is_named = |name: &String, one: &QuarantineDirectory| dir.join(name) == dir.join(&one.name);
    if let Some(name) = names.iter().find(|name| !all.iter().any(|one| is_named(name, one))) {
        let known: Vec<_> = all.iter().map(|one| one_line(&one.name)).collect();
        let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
        return Err(failed(format!(
            "there is no quarantine directory {name:?} (found: {known}); nothing was deleted"
        )));
    }

    let chosen: Vec<_> =
        all.iter().filter(|one| names.iter().any(|name| is_named(name, one))).collect();
    for line in fate_of_writes(config, &chosen)? {
        writeln!(call.out, "{line}").and_then(|()| call.out.flush())?;
    }

    let lines: Vec<_> = chosen.iter().map(|one| sentence(one)).collect();
    let question = format!("{}\nThis cannot be undone. Delete?", lines.join("\n"));
    if !yes && !confirm(&question) {
        return Err(
            failed("not confirmed; nothing was deleted").fix("answer with y, or add `--yes`")
        );
    }

    for one in chosen {
        quarantined::delete(dir, one).map_err(|error| failed(format!("{}: {error}", one.name)))?;
        writeln!(call.out, "deleted {}, {}", one.name, size(one.bytes))?;
    }
    Ok(())
}

/// Returns a line for each directory that says where else its writes are.
fn fate_of_writes(config: &Config, chosen: &[&QuarantineDirectory]) -> io::Result<Vec<String>> {
    let names: Vec<&str> =
        chosen.iter().filter(|one| one.is_complete()).map(|one| &*one.name).collect();
    // The operator may be deleting because the card is too full for the comparison.
    let copies = block_on(other_copies(config, &host::env(), &names))?
        .unwrap_or_else(|error| vec![OtherCopy::Unknown(error.to_string()); names.len()]);
    let line = |(name, copy): (String, OtherCopy)| match copy {
        OtherCopy::InCluster => format!("The cluster has every write in {name}."),
        OtherCopy::Quarantined { server, name: other } => format!(
            "{} has the same data as {name}, or newer data, in {}.",
            one_line(&server),
            one_line(&other)
        ),
        OtherCopy::None { revision, not_asked } if not_asked.is_empty() => format!(
            "WARNING: {name} is the only copy of its last writes, up to revision {revision}. No \
             other quarantine directory has them, and the cluster is not known to have them."
        ),
        OtherCopy::None { revision, not_asked } => format!(
            "WARNING: {name} may be the only copy of its last writes, up to revision {revision}. \
             No other copy was found, but {} could not be asked.",
            one_line(&not_asked.join(", "))
        ),
        OtherCopy::Unknown(why) => {
            format!(
                "WARNING: {name} may be the only copy of some writes; it cannot be compared: {why}"
            )
        }
    };
    Ok(names.into_iter().map(one_line).zip(copies).map(line).collect())
}

fn age(one: &QuarantineDirectory) -> String {
    span(one.age(host::env().clock.wall()).as_secs())
}

/// Describes a directory in one line.
pub(super) fn sentence(one: &QuarantineDirectory) -> String {
    format!("{}, {}, for {}", one_line(&one.name), size(one.bytes), age(one))
}

pub(super) fn as_json(all: &[QuarantineDirectory]) -> Json {
    all.iter()
        .map(|one| json!({ "name": one.name, "bytes": one.bytes, "since": unix(one.since) }))
        .collect()
}
