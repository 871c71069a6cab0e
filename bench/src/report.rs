//! Writes the results as a table and plots, with the machine and the versions.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use crate::bench::Case;
use crate::plot::{Plot, Scale};
use crate::targets::{self, ratio, value};

/// The columns of the table: heading, measure, and decimal places.
const COLUMNS: &[(&str, &str, usize)] = &[
    ("writes/s", "writes_s", 0),
    ("p50 ms", "p50_ms", 2),
    ("p90", "p90_ms", 1),
    ("p99", "p99_ms", 1),
    ("p99.9", "p999_ms", 1),
    ("max", "max_ms", 0),
    ("gap ms", "gap_ms", 0),
    ("failed", "failed", 0),
    ("elections", "elections", 0),
    ("flush/write", "flushes_per_write", 3),
    ("card B/write", "bytes_per_write", 0),
    ("NAND B/write", "nand_per_write", 0),
    ("CPU us/write", "cpu_us_per_write", 0),
    ("RSS MiB", "rss_mib", 0),
    ("anonymous MiB", "anonymous_mib", 0),
];

/// The measures that only some cases have. They are listed below the rows of their case.
const MORE: &[&str] = &[
    "gb_per_day",
    "nand_gb_per_day",
    "flushes_s",
    "lease_3s_late",
    "lease_3s_renewals",
    "lease_3s_p50_ms",
    "lease_3s_max_ms",
    "lease_5s_late",
    "lease_5s_renewals",
    "lease_5s_p50_ms",
    "lease_5s_max_ms",
    "lease_15s_late",
    "lease_15s_renewals",
    "lease_15s_p50_ms",
    "lease_15s_max_ms",
    "events_s",
    "cpu_us_per_event",
    "rss_added_mib",
    "attached_p99_ms",
    "others_gap_ms",
    "own_gap_ms",
    "seconds",
    "call_ms",
    "majority_ms",
    "quiet_p99_ms",
    "young_p99_ms",
    "checkpoint_p99_ms",
    "compaction_p99_ms",
    "backup_p99_ms",
    "join_p99_ms",
    "two_p99_ms",
    "refill_p99_ms",
    "cuts",
    "acknowledged",
    "lost",
    "clean_start_s",
    "clean_cpu_s",
    "killed_start_s",
    "killed_cpu_s",
    "sending_cpu_s",
    "receiving_cpu_s",
    "both_cpu_s",
    "cpu_ms_per_list",
    "resume_cpu_ms",
    "resume_ms",
    "get_leader_p50_ms",
    "get_leader_p99_ms",
    "get_leader_count",
    "get_follower_p50_ms",
    "get_follower_p99_ms",
    "get_follower_count",
    "first_cpu_s",
    "next_cpu_s",
    "restarted_cpu_s",
    "backup_cpu_s",
    "rss_idle_mib",
    "rss_100mb_mib",
    "rss_10k_watchers_added_mib",
];

/// The ends of the names of the cases whose bytes are extrapolated to a day.
const WEAR_CASES: [&str; 5] = ["/idle", "/apps", "/database", "/kube-vip", "/short-leases"];

/// Writes the results of all cases to `dir`, as JSON, as a table and as plots.
pub fn write(
    dir: &Path,
    heading: &str,
    cases: &BTreeMap<String, Case>,
) -> Result<(), Box<dyn Error>> {
    fs::create_dir_all(dir)?;
    fs::write(dir.join("results.json"), serde_json::to_string_pretty(cases)?)?;
    present(dir, heading, cases)
}

/// Writes the table and the plots.
pub fn present(
    dir: &Path,
    heading: &str,
    cases: &BTreeMap<String, Case>,
) -> Result<(), Box<dyn Error>> {
    let text = format!(
        "{heading}\n## Numbers to reach\n\n{}\n## All cases\n\n{}",
        targets::table(cases),
        table(cases)
    );
    fs::write(dir.join("table.md"), text)?;
    plots(dir, cases)
}

/// Formats four lines per case: etcd, k3s-server, their ratio, and the card's limit.
pub fn table(cases: &BTreeMap<String, Case>) -> String {
    let mut text = String::from("| case | | date | rounds | s |");
    for (heading, ..) in COLUMNS {
        let _ = write!(text, " {heading} |");
    }
    text += "\n|---|---|---|---:|---:|";
    text += &"---:|".repeat(COLUMNS.len());
    text.push('\n');
    for case in cases.values() {
        let subjects = case.rounds.keys().filter(|name| *name != "limit").cloned();
        for subject in subjects.chain(["ratio".to_owned(), "limit".to_owned()]) {
            if (subject == "limit" && !case.rounds.contains_key("limit"))
                || (subject == "ratio" && !has_table_columns(case))
            {
                continue;
            }
            text += &row(case, &subject);
        }
        text += &more(case);
    }
    text
}

fn has_table_columns(case: &Case) -> bool {
    COLUMNS.iter().any(|(_, measure, _)| ratio(case, "ours", "etcd", measure).is_some())
}

fn row(case: &Case, subject: &str) -> String {
    // A ratio has the same rounds as the results that it was computed from.
    let measured = if subject == "ratio" { "ours" } else { subject };
    let rounds = case.rounds.get(measured).map_or(0, Vec::len);
    let length = seconds(case, measured).map_or(String::new(), |seconds| format!("{seconds:.0}"));
    let mut text = format!("| {} | {subject} | {} | {rounds} | {length} |", case.name, case.date);
    for (_, measure, digits) in COLUMNS {
        let cell = if subject == "ratio" {
            ratio(case, "ours", "etcd", measure).map(|ratio| format!("{ratio:.2}"))
        } else {
            value(case, subject, measure).map(|value| format!("{value:.digits$}"))
        };
        let _ = write!(text, " {} |", cell.unwrap_or_default());
    }
    text.push('\n');
    text
}

/// Returns the duration of one round of writing.
fn seconds(case: &Case, subject: &str) -> Option<f64> {
    let rate = value(case, subject, "writes_s").filter(|rate| *rate > 0.0)?;
    Some(value(case, subject, "writes")? / rate)
}

fn more(case: &Case) -> String {
    let mut output = Vec::new();
    for measure in MORE {
        let is_wear_case = WEAR_CASES.iter().any(|work| case.name.ends_with(work));
        let is_wear = measure.ends_with("per_day") || *measure == "flushes_s";
        if is_wear && !is_wear_case {
            continue;
        }
        let of = |subject: &String| {
            value(case, subject, measure).map(|value| format!("{subject} {value:.2}"))
        };
        let values: Vec<String> = case.rounds.keys().filter_map(of).collect();
        if !values.is_empty() {
            let ratio = ratio(case, "ours", "etcd", measure);
            let ratio = ratio.map_or(String::new(), |ratio| format!(" (ratio {ratio:.3})"));
            output.push(format!("{measure}: {}{ratio}", values.join(", ")));
        }
    }
    if output.is_empty() {
        return String::new();
    }
    format!("| {} | more | {} |{}\n", case.name, output.join("; "), " |".repeat(COLUMNS.len() + 2))
}

fn plots(dir: &Path, cases: &BTreeMap<String, Case>) -> Result<(), Box<dyn Error>> {
    for case in cases.values().filter(|case| !case.points.is_empty()) {
        let title = format!("Latency of 50 writes/s: {}", case.name);
        let mut plot = Plot::new(&title, "seconds", "ms", Scale::Logarithmic);
        for (subject, points) in &case.points {
            plot.dots(subject, points);
        }
        let name = format!("latency-{}.svg", case.name.replace('/', "-"));
        fs::write(dir.join(name), plot.svg())?;
    }
    let mut groups: BTreeMap<String, Vec<(f64, &Case)>> = BTreeMap::new();
    for case in cases.values() {
        if let Some((group, work)) = case.name.rsplit_once('/')
            && let Some(clients) = work.strip_prefix("put-").and_then(|n| n.parse().ok())
        {
            groups.entry(group.to_owned()).or_default().push((clients, case));
        }
    }
    for (group, mut cases) in groups {
        cases.sort_by(|a, b| a.0.total_cmp(&b.0));
        let title = format!("Writes per second by clients: {group}");
        let mut plot = Plot::new(&title, "clients", "writes/s", Scale::BothLogarithmic);
        for subject in ["etcd", "ours", "limit"] {
            let of = |(clients, case): &(f64, &Case)| {
                Some((*clients, value(case, subject, "writes_s")?))
            };
            plot.line(subject, &cases.iter().filter_map(of).collect::<Vec<_>>());
        }
        fs::write(dir.join(format!("throughput-{}.svg", group.replace('/', "-"))), plot.svg())?;
    }
    let mut bars = Vec::new();
    for case in cases.values().filter(|case| case.name.ends_with("/idle")) {
        for subject in case.rounds.keys() {
            if let Some(bytes) = value(case, subject, "gb_per_day") {
                bars.push((format!("{} {subject}", case.name.trim_end_matches("/idle")), bytes));
            }
        }
    }
    if !bars.is_empty() {
        let svg = crate::plot::bars("Idle Kubernetes cluster: GB per day to each card", &bars);
        fs::write(dir.join("bytes-per-day.svg"), svg)?;
    }
    Ok(())
}
