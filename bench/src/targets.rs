//! The performance targets, and whether the results meet them.

use std::collections::BTreeMap;

use crate::bench::Case;
use crate::measures::{Measures, median};

/// The criterion of a target.
#[derive(Clone, Copy, Debug)]
enum Criterion {
    /// An upper limit for the ratio of k3s-server to etcd.
    RatioAtMost(f64),
    /// A lower limit for the ratio of k3s-server to etcd.
    RatioAtLeast(f64),
    /// An upper limit for the ratio of k3s-server to the physical limit.
    LimitAtMost(f64),
    /// An upper limit for the value itself.
    AtMost(f64),
}

/// A target: the case, the subject, the measure and the criterion.
struct Target(&'static str, &'static str, &'static str, Criterion);

use Criterion::{AtMost, LimitAtMost, RatioAtLeast, RatioAtMost};

const TARGETS: &[Target] = &[
    Target("typical-a1/3/isolated", "ours", "bytes_per_write", LimitAtMost(1.1)),
    Target("typical-a1/3/isolated", "ours", "flushes_per_write", LimitAtMost(1.02)),
    Target("typical-a1/1/put-1", "ours", "p50_ms", LimitAtMost(1.25)),
    Target("typical-a1/3/put-1", "ours", "p50_ms", LimitAtMost(1.45)),
    Target("typical-a1/3/put-1", "ours", "writes_s", RatioAtLeast(1.5)),
    Target("typical-a1/3/put-16", "ours", "writes_s", RatioAtLeast(2.0)),
    Target("typical-a1/3/put-64", "ours", "writes_s", RatioAtLeast(2.0)),
    Target("typical-a1/3/put-256", "ours", "writes_s", RatioAtLeast(2.0)),
    Target("typical-a1/3/put-16", "ours", "p99_ms", RatioAtMost(1.0 / 3.0)),
    Target("typical-a1/3/put-64", "ours", "p99_ms", RatioAtMost(1.0 / 3.0)),
    Target("typical-a1/3/put-64", "ours", "cpu_us_per_write", RatioAtMost(1.0)),
    Target("typical-a1/3/put-256-2048B", "ours", "p99_ms", RatioAtMost(0.5)),
    Target("typical-a1/3/upkeep", "ours", "young_x_quiet", AtMost(2.0)),
    Target("typical-a1/3/upkeep", "ours", "checkpoint_x_quiet", AtMost(2.0)),
    Target("typical-a1/3/upkeep", "ours", "compaction_x_quiet", AtMost(2.0)),
    Target("typical-a1/3/upkeep", "ours", "backup_x_quiet", AtMost(2.0)),
    Target("typical-a1/3/upkeep", "ours", "join_x_quiet", AtMost(2.0)),
    Target("typical-a1/3/upkeep", "ours", "refill_x_quiet", AtMost(2.0)),
    Target("typical-a1/1/power-cut", "ours", "lost", AtMost(0.0)),
    Target("typical-a1/3/power-cut", "ours", "lost", AtMost(0.0)),
    Target("typical-a1/3/cold-stall", "ours", "elections", AtMost(0.0)),
    Target("typical-a1/3/cold-stall-writes", "ours", "failed", AtMost(0.0)),
    Target("typical-a1/3/cold-stall-writes", "ours", "max_ms", AtMost(2_000.0)),
    Target("typical-a1/3/leader-kill", "ours", "gap_ms", AtMost(500.0)),
    Target("typical-a1/3/roll", "ours", "others_gap_ms", AtMost(200.0)),
    Target("typical-a1/3/roll", "ours", "own_gap_ms", AtMost(2_000.0)),
    Target("typical-a1-0.25-core/1/update-16", "ours", "writes_s", RatioAtLeast(2.0)),
    Target("typical-a1-0.25-core/1/update-64", "ours", "writes_s", RatioAtLeast(2.0)),
    Target("typical-a1/3/stall-leader-7s", "ours", "gap_ms", AtMost(150.0)),
    Target("typical-a1/3/stall-leader-7s", "ours", "elections", AtMost(0.0)),
    Target("typical-a1/3/stall-leader-7s", "ours", "attached_p99_ms", AtMost(100.0)),
    Target("typical-a1/3/stall-follower-7s", "ours", "attached_p99_ms", AtMost(100.0)),
    Target("typical-a1/3/stall-leader-12s", "ours", "gap_ms", AtMost(300.0)),
    Target("typical-a1/3/stall-leader-12s", "ours", "failed", AtMost(0.0)),
    Target("typical-a1/3/idle", "ours-sd", "gb_per_day", RatioAtMost(1.0 / 15.0)),
    Target("typical-a1/3/idle", "ours", "gb_per_day", RatioAtMost(1.0 / 10.0)),
    Target("typical-a1/3/idle", "ours-sd", "flushes_s", RatioAtMost(1.0 / 6.0)),
    Target("typical-a1/3/memory", "ours", "rss_idle_mib", AtMost(24.0)),
    Target("typical-a1/3/memory", "ours", "rss_100mb_mib", AtMost(96.0)),
    Target("typical-a1/3/memory", "ours", "rss_10k_watchers_added_mib", AtMost(50.0)),
    Target("typical-a1/3/watch-1000", "ours", "events_s", RatioAtLeast(1.0)),
    Target("typical-a1/3/restart", "ours", "clean_cpu_s", AtMost(1.0)),
    Target("typical-a1/3/restart", "ours", "killed_cpu_s", AtMost(1.0)),
    Target("typical-a1/3/get-writes", "ours", "get_leader_p50_ms", RatioAtMost(1.0)),
    Target("typical-a1/3/get-writes", "ours", "get_leader_p99_ms", RatioAtMost(1.0)),
    Target("typical-a1/3/get-writes", "ours", "get_follower_p50_ms", RatioAtMost(1.0)),
    Target("typical-a1/3/get-writes", "ours", "get_follower_p99_ms", RatioAtMost(1.0)),
    Target("typical-a1/3/get-renewals", "ours-sd", "get_leader_p50_ms", RatioAtMost(1.0)),
    Target("typical-a1/3/get-renewals", "ours-sd", "get_leader_p99_ms", RatioAtMost(1.0)),
    Target("typical-a1/3/get-renewals", "ours-sd", "get_follower_p50_ms", RatioAtMost(1.0)),
    Target("typical-a1/3/get-renewals", "ours-sd", "get_follower_p99_ms", RatioAtMost(1.0)),
    Target("none/3/resume-pods", "ours", "resume_cpu_ms", RatioAtMost(1.0)),
    Target("none/3/resume-secrets", "ours", "resume_cpu_ms", RatioAtMost(1.0)),
    Target("none/1/put-64", "ours", "writes_s", RatioAtLeast(1.0)),
    Target("none/1/put-256", "ours", "writes_s", RatioAtLeast(1.0)),
    Target("none/3/put-64", "ours", "writes_s", RatioAtLeast(1.0)),
    Target("none/3/put-256", "ours", "writes_s", RatioAtLeast(1.0)),
];

/// Returns the median of one measure over a subject's rounds.
pub fn value(case: &Case, subject: &str, measure: &str) -> Option<f64> {
    let values = values(case.rounds.get(subject)?, measure);
    (!values.is_empty()).then(|| median(values))
}

/// Returns the median of the per-round ratios, so that a slow minute of the machine cancels out.
pub fn ratio(case: &Case, above: &str, below: &str, measure: &str) -> Option<f64> {
    let above = values(case.rounds.get(above)?, measure);
    let below = values(case.rounds.get(below)?, measure);
    let pairs = above.iter().zip(&below).filter(|(_, below)| **below > 0.0);
    let ratios: Vec<f64> = pairs.map(|(above, below)| above / below).collect();
    (!ratios.is_empty()).then(|| median(ratios))
}

fn values(rounds: &[Measures], measure: &str) -> Vec<f64> {
    rounds.iter().filter_map(|measures| measures.get(measure).copied()).collect()
}

/// Formats one Markdown row for each target that was measured.
pub fn table(cases: &BTreeMap<String, Case>) -> String {
    let mut text = String::from(
        "| case | whose | measure | found | to reach | |\n|---|---|---|---|---|---|\n",
    );
    for Target(name, whose, measure, judged) in TARGETS {
        let Some(case) = cases.get(*name) else { continue };
        let (found, wanted, met) = match *judged {
            RatioAtMost(most) => {
                let found = ratio(case, whose, "etcd", measure);
                (found, format!("at most {most:.3} x etcd"), found.is_some_and(|f| f <= most))
            }
            RatioAtLeast(least) => {
                let found = ratio(case, whose, "etcd", measure);
                (found, format!("at least {least:.2} x etcd"), found.is_some_and(|f| f >= least))
            }
            LimitAtMost(most) => {
                let found = ratio(case, whose, "limit", measure);
                (found, format!("at most {most:.2} x limit"), found.is_some_and(|f| f <= most))
            }
            AtMost(most) => {
                let found = value(case, whose, measure);
                (found, format!("at most {most}"), found.is_some_and(|f| f <= most))
            }
        };
        let Some(found) = found else { continue };
        let met = if met { "reached" } else { "**missed**" };
        text += &format!("| {name} | {whose} | {measure} | {found:.3} | {wanted} | {met} |\n");
    }
    text
}
