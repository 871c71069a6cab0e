//! `k3s-server volume files` and `volume get`: list a directory of a generation, and fetch a path.

use std::io::{self, Write};
use std::path::PathBuf;

use clap::Args;
use serde_json::json;

use super::generation::parse_choice;
use crate::cli::call::CommandContext;
use crate::cli::failure::{CommandFailure, failed};
use crate::cli::options::{OutputFormat, TargetFlags, TextOrJson};
use k3s_server_base::fix_steps::quoted_path;
use k3s_server_base::formatting::{one_line, size, to_the_minute};
use k3s_server_cluster::client::block_on;
use k3s_server_volumes::board::instant::ListedNode;
use k3s_server_volumes::board::{CopyReader, FoundPath};
use k3s_server_volumes::rules::restore::command::GenerationChoice;
use k3s_server_volumes::rules::restore::search::{FileQuery, VolumePath};

#[derive(Args)]
struct QueryArgs {
    #[command(flatten)]
    target: TargetFlags,
    /// The claim, as NAME or NAMESPACE/NAME, or the name of one of its PersistentVolumes
    claim: String,
    /// A file or a directory, from the top of the volume [default: the top]
    path: Option<VolumePath>,
    /// The generation: its number, id:ID, or a time in UTC such as "2026-03-01 14:00"
    /// [default: the newest that has the path]
    #[arg(long, value_name = "GENERATION", value_parser = parse_choice)]
    at: Option<GenerationChoice>,
}

#[derive(Args)]
pub(in crate::cli) struct FilesArgs {
    #[command(flatten)]
    query: QueryArgs,
    #[command(flatten)]
    output: TextOrJson,
}

#[derive(Args)]
pub(in crate::cli) struct GetArgs {
    #[command(flatten)]
    query: QueryArgs,
    /// A new or empty directory, which takes the place of the volume's top
    #[arg(long, value_name = "DIRECTORY")]
    into: PathBuf,
}

impl QueryArgs {
    fn connect(self, call: &CommandContext<'_>) -> Result<(CopyReader, FileQuery), CommandFailure> {
        let datastore = call.connection(&self.target)?;
        if !nix::unistd::geteuid().is_root() {
            return Err(failed("only root can read the copies").fix("repeat the command with sudo"));
        }

        let reader = block_on(CopyReader::new(&datastore))??;
        let path = self.path.unwrap_or_default();
        Ok((reader, FileQuery { claim: self.claim, path, at: self.at }))
    }
}

/// Prints a line about the search or the progress, apart from the command's result.
fn print_progress(line: &str) {
    writeln!(io::stderr(), "{}", one_line(line)).unwrap_or_default();
}

pub(super) fn list(args: FilesArgs, call: &mut CommandContext<'_>) -> Result<(), CommandFailure> {
    let (reader, query) = args.query.connect(call)?;
    let found = reader.list(&query, &mut print_progress)?;
    if args.output.output == OutputFormat::Json {
        return Ok(writeln!(call.out, "{:#}", as_json(&found))?);
    }

    let path = printable(&query.path.to_string());
    writeln!(call.out, "{path} in {}:", one_line(&found.generation.to_string()))?;
    for (name, node) in &found.entries {
        let modified = node.modified_at().map(to_the_minute).unwrap_or_default();
        writeln!(call.out, "{:>10}  {modified}  {}", size_or_kind(node), printable(name))?;
    }
    Ok(())
}

fn size_or_kind(node: &ListedNode) -> String {
    if node.is_file() { size(node.size) } else { node.kind_name().to_owned() }
}

/// Escapes the control characters of a name, which a terminal would obey. Spaces stay as they are.
fn printable(name: &str) -> String {
    let mut text = String::new();
    for character in name.chars() {
        if character.is_control() {
            text.extend(character.escape_default());
        } else {
            text.push(character);
        }
    }
    text
}

fn as_json(found: &FoundPath) -> serde_json::Value {
    let mut entries = Vec::new();
    for (name, node) in &found.entries {
        entries.push(json!({
            "name": name,
            "type": node.kind_name(),
            "bytes": node.size,
            "modified": node.modified_at(),
        }));
    }
    json!({
        "volume": found.generation.volume,
        "generation": found.generation.generation().map(|generation| generation.number),
        "id": found.generation.id,
        "entries": entries,
    })
}

pub(super) fn get(args: GetArgs, call: &mut CommandContext<'_>) -> Result<(), CommandFailure> {
    let (reader, query) = args.query.connect(call)?;
    let generation = reader.get(&query, &args.into, &mut print_progress)?;

    let written = args.into.join(query.path.to_string().trim_start_matches('/'));
    let written = printable(&quoted_path(&written));
    Ok(writeln!(call.out, "Wrote {written} from {}.", one_line(&generation.to_string()))?)
}
