//! `k3s-server quarantine`: lists and deletes this server's quarantined data.

use std::io;
use std::path::Path;

use clap::Subcommand;
use serde_json::{Value as Json, json};

use super::call::{CommandContext, confirm};
use super::failure::{CommandFailure, failed};
use super::options::{AFTER_HELP, ConfigFlags, OutputFormat, TableOrJson};
use super::table;
use k3s_server_appliance::conditions::formatting::{one_line, size, span, unix};
use k3s_server_base::env::host;
use k3s_server_data::recovery::quarantined::{self, QuarantineDirectory};

/// List or delete this server's quarantined data
///
/// A server quarantines its data before a restore, a join or a resync. `k3s-server restore NAME`
/// brings that data back. Only this command deletes it.
#[derive(Subcommand)]
pub(super) enum QuarantineCommand {
    /// List the quarantine directories with their age and size
    #[command(after_help = AFTER_HELP)]
    List {
        #[command(flatten)]
        keys: ConfigFlags,
        #[command(flatten)]
        format: TableOrJson,
    },
    /// Delete quarantine directories permanently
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
    let dir = &call.config()?.db_dir;
    let all = match quarantined::list(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        all => all.map_err(|error| failed(format!("{}: {error}", dir.display())))?,
    };
    let format = match command {
        QuarantineCommand::List { format, .. } => format.output,
        QuarantineCommand::Delete { names, yes, .. } => {
            return delete(call, dir, &all, &names, yes);
        }
    };
    let row = |one: &QuarantineDirectory| {
        [one_line(&one.name), age(one), size(one.bytes), one.holds.to_owned()]
    };
    let rows: Vec<_> = all.iter().map(row).collect();
    match format {
        OutputFormat::Json | OutputFormat::Yaml => writeln!(call.out, "{:#}", as_json(&all))?,
        OutputFormat::Text if all.is_empty() => writeln!(call.out, "no data is quarantined")?,
        OutputFormat::Text => table::draw(["NAME", "AGE", "SIZE", "WHAT"], &rows, call.out)?,
    }
    Ok(())
}

fn delete(
    call: &mut CommandContext<'_>,
    dir: &Path,
    all: &[QuarantineDirectory],
    names: &[String],
    yes: bool,
) -> Result<(), CommandFailure> {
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
