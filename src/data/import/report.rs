//! Prints the result of an import or of a dry run.

use std::io::{self, Write};
use std::time::Duration;

use super::find::{ImportPaths, SourceDatastore};
use super::unprivileged_side::ImportOutcome;
use crate::conversion::convert::ConversionSummary;
use k3s_server_base::layout::BACKUPS;
use k3s_server_settings::config::Config;

/// The result of a dry run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DryRun {
    pub(super) summary: ConversionSummary,
    /// The size of the old datastore.
    pub(super) copied: u64,
    pub(super) took: Duration,
}

/// Prints that there is no datastore.
pub(super) fn nothing(paths: &ImportPaths, out: &mut dyn Write) -> io::Result<()> {
    writeln!(out, "there is no K3s datastore in {}: nothing to import", paths.db().display())
}

/// Prints the outcome of an import.
pub(super) fn taken(
    config: &Config,
    taken: &ImportOutcome,
    datastore: Option<&SourceDatastore>,
    out: &mut dyn Write,
) -> io::Result<()> {
    match taken {
        ImportOutcome::Ready(summary) | ImportOutcome::Seen(summary) => {
            let from = datastore.map_or_else(String::new, |datastore| {
                format!(" from the {} in {}", datastore.kind.words(), datastore.path.display())
            });
            let verified = if summary.loss_warning.is_none() { " and verified" } else { "" };
            writeln!(out, "imported{verified}{from}: {}", short(summary))?;
            print_data_warnings(summary, out)?;
            backup_jobs(config, out)
        }
        ImportOutcome::Member => writeln!(out, "the data directory already contains a node"),
        ImportOutcome::Nothing => writeln!(out, "nothing to import"),
        ImportOutcome::Refused(refusal) => writeln!(out, "{}\n  fix: {}", refusal.why, refusal.fix),
    }
}

/// Prints what the operator's own backup jobs must copy. They would otherwise keep succeeding with
/// files that no longer change.
pub(super) fn backup_jobs(config: &Config, out: &mut dyn Write) -> io::Result<()> {
    writeln!(
        out,
        "  note: K3s' datastore and snapshots in {} no longer change after the import. If your own \
         backup job copies them, let it run `k3s-server etcd-snapshot save` and copy {} instead",
        ImportPaths::of(&config.data_dir).db().display(),
        config.backups.dir.clone().unwrap_or_else(|| config.db_dir.join(BACKUPS)).display()
    )
}

fn print_data_warnings(summary: &ConversionSummary, out: &mut dyn Write) -> io::Result<()> {
    if let Some(loss_warning) = &summary.loss_warning {
        writeln!(out, "  warning: {loss_warning}")?;
    }
    if let Some(quota) = summary.shrunk_for.map(mib) {
        writeln!(
            out,
            "  warning: old revisions are compacted, because they would fill the quota of \
             {quota} MiB"
        )?;
    }
    // Only this member is imported, and the others may be ahead of it.
    if summary.members.len() < 2 {
        return Ok(());
    }
    writeln!(
        out,
        "  warning: this etcd has {} members ({}): stop K3s on all of them, import on one, and \
         let the others join that one",
        summary.members.len(),
        summary.members.join(", ")
    )
}

fn short(summary: &ConversionSummary) -> String {
    let ConversionSummary { keys, leases, revision, .. } = summary;
    format!("{keys} keys, {leases} leases, revision {revision}")
}

/// Prints what an import would bring in.
pub(super) fn dry_run(
    datastore: &SourceDatastore,
    seen: Option<&DryRun>,
    warnings: &[String],
    out: &mut dyn Write,
) -> io::Result<()> {
    writeln!(out, "{} in {}", datastore.kind.words(), datastore.path.display())?;
    if let Some(DryRun { summary, copied, took }) = seen {
        let compacted = summary
            .compacted
            .map_or_else(|| "never compacted".to_owned(), |at| format!("compacted up to {at}"));
        writeln!(out, "  keys      {}, {} leases", summary.keys, summary.leases)?;
        writeln!(out, "  revision  {}, {compacted}", summary.revision)?;
        writeln!(out, "  changes   {}", summary.changes)?;
        if summary.from_log > 0 {
            writeln!(out, "  log       {} entries that the database file lacks", summary.from_log)?;
        }
        let copy = mib(*copied);
        let state = mib(summary.bytes);
        writeln!(out, "  space     {copy} MiB for a temporary copy, {state} MiB permanently")?;
        writeln!(out, "  time      {} s, as measured by this dry run", took.as_secs() + 1)?;
        print_data_warnings(summary, out)?;
        if summary.orphans > 0 {
            let orphans = summary.orphans;
            writeln!(
                out,
                "  warning: {orphans} keys are attached to leases that no longer exist; they \
                 will not expire"
            )?;
        }
    } else {
        writeln!(out, "  its content cannot be inspected while K3s is running")?;
    }
    for warning in warnings {
        writeln!(out, "  warning: {warning}")?;
    }
    writeln!(out, "nothing was imported, and K3s' datastore was only read")
}

/// Converts bytes to MiB, rounding up.
const fn mib(bytes: u64) -> u64 {
    bytes.div_ceil(1 << 20)
}
