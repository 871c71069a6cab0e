//! Says what an import brought, and what it would bring.

use std::io::{self, Write};
use std::time::Duration;

use super::convert::Summary;
use super::find::{ImportPaths, SourceDatastore};
use super::unprivileged_side::ImportOutcome;

/// What a trial has shown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DryRun {
    pub(super) summary: Summary,
    /// Bytes of the old datastore.
    pub(super) copied: u64,
    pub(super) took: Duration,
}

/// There is no datastore.
pub(super) fn nothing(places: &ImportPaths, out: &mut dyn Write) -> io::Result<()> {
    writeln!(out, "there is no datastore of K3s in {}: nothing to import", places.db().display())
}

/// What came of an import.
pub(super) fn taken(
    taken: &ImportOutcome,
    datastore: Option<&SourceDatastore>,
    out: &mut dyn Write,
) -> io::Result<()> {
    match taken {
        ImportOutcome::Ready(summary) | ImportOutcome::Seen(summary) => {
            let from = datastore.map_or_else(String::new, |datastore| {
                format!(" from the {} in {}", datastore.kind.words(), datastore.path.display())
            });
            let verified = if summary.doubt.is_none() { " and verified" } else { "" };
            writeln!(out, "imported{verified}{from}: {}", short(summary))?;
            odd_data(summary, out)
        }
        ImportOutcome::Member => writeln!(out, "there is a node already"),
        ImportOutcome::Nothing => writeln!(out, "nothing to import"),
        ImportOutcome::Refused(refusal) => writeln!(out, "{}\n  fix: {}", refusal.why, refusal.fix),
    }
}

fn odd_data(summary: &Summary, out: &mut dyn Write) -> io::Result<()> {
    if let Some(doubt) = &summary.doubt {
        writeln!(out, "  odd: {doubt}")?;
    }
    if let Some(quota) = summary.shrunk_for.map(mib) {
        writeln!(
            out,
            "  odd: old revisions are compacted, because they would fill the quota of {quota} MiB"
        )?;
    }
    // The other members are not imported with this one, and may be ahead of it.
    if summary.members.len() < 2 {
        return Ok(());
    }
    writeln!(
        out,
        "  odd: this etcd has {} members ({}): stop K3s on all of them, import on one, and let the others join that one",
        summary.members.len(),
        summary.members.join(", ")
    )
}

fn short(summary: &Summary) -> String {
    let Summary { keys, leases, revision, .. } = summary;
    format!("{keys} keys, {leases} leases, revision {revision}")
}

/// What an import would bring.
pub(super) fn dry_run(
    datastore: &SourceDatastore,
    seen: Option<&DryRun>,
    odd: &[String],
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
        if 0 < summary.from_log {
            writeln!(out, "  log       {} entries that the database file lacks", summary.from_log)?;
        }
        let (copy, state) = (mib(*copied), mib(summary.bytes));
        writeln!(out, "  room      {copy} MiB for a copy while it lasts, {state} MiB for good")?;
        writeln!(out, "  time      {} s, as this trial took", took.as_secs() + 1)?;
        odd_data(summary, out)?;
        if 0 < summary.orphans {
            let orphans = summary.orphans;
            writeln!(out, "  odd: {orphans} keys hang on leases that are gone; they stay")?;
        }
    } else {
        writeln!(out, "  what is in it can be told when K3s does not run")?;
    }
    for odd in odd {
        writeln!(out, "  odd: {odd}")?;
    }
    writeln!(out, "nothing was imported, and K3s' datastore was only read")
}

/// Rounded up.
const fn mib(bytes: u64) -> u64 {
    bytes.div_ceil(1 << 20)
}
