//! Reports ignored lines and guesses what they were meant to do: unknown keys, and keys in places
//! where they are not read.
//!
//! # Invariants
//!
//! - An ignored line is a warning, as in K3s. If it may have been meant to choose between bootstrap
//!   and join ([`misspelled_roles`]), it also blocks the server's first start.

use super::keys::{KEYS, RETIRED, find_any};
use super::misspelled_roles;
use super::origin::ValueOrigin;
use super::problem::{Problem, ProblemKind, ProblemSeverity, Problems};
use super::suggest;
use super::yaml::{Scalar, YamlEntry, YamlValue};

/// The problems reported about ignored lines.
#[derive(Debug, Default)]
pub(super) struct IgnoredLines {
    /// A warning for every ignored line.
    pub(super) warnings: Problems,
    /// An error for each ignored line that blocks the first start.
    pub(super) first_start_errors: Problems,
}

impl IgnoredLines {
    /// Reports a problem that prevents the first start, and is a warning at later starts.
    pub(super) fn block_first_start(&mut self, problem: Problem) {
        self.first_start_errors.push(problem.clone().at(ProblemSeverity::Error));
        self.warnings.push(problem);
    }

    fn report(&mut self, problem: Problem, blocks_first_start: bool) {
        if blocks_first_start {
            self.block_first_start(problem);
        } else {
            self.warnings.push(problem);
        }
    }

    /// Reports an empty `cluster-servers`, with which every board would bootstrap a cluster.
    pub(super) fn empty_list(&mut self, entry: &YamlEntry) {
        let origin = ValueOrigin::File(entry.position.clone());
        let problem = Problem::error(origin, "cluster-servers is empty");
        self.first_start_errors
            .push(problem.fix("list the servers, as in [pi-1.local, pi-2.local]"));
    }

    /// Reports an entry whose name is not a known key.
    pub(super) fn no_key(&mut self, entry: &YamlEntry) {
        let origin = ValueOrigin::File(entry.position.clone());
        if entry.name == "<<" {
            return self.merge(origin, &entry.value);
        }
        // By convention, `x-` keys hold YAML anchors for other lines.
        if entry.name.starts_with("x-") {
            return;
        }
        self.report(of_name(origin, &entry.name), misspelled_roles::meant(&entry.name).is_some());
        if let YamlValue::Mapping(keys) = &entry.value {
            self.inside(&entry.name, keys);
        }
    }

    /// Reports bootstrap keys that are nested under an unknown key, such as `k3s:` followed by
    /// indented lines.
    fn inside(&mut self, name: &str, keys: &[Scalar]) {
        for key in keys.iter().filter(|key| decides(&key.text)) {
            let what = format!("`{}` has no effect inside `{}`", shown(&key.text), shown(name));
            let problem = Problem::warning(
                ProblemKind::LineIgnored,
                ValueOrigin::File(key.position.clone()),
                what,
            );
            let fix = format!("write `{}` in the first column", meant(&key.text));
            self.block_first_start(problem.fix(fix));
        }
    }

    /// Reports a merge key (`<<: *common`). K3s' parser discards the merged entries.
    fn merge(&mut self, origin: ValueOrigin, value: &YamlValue) {
        let keys = if let YamlValue::Mapping(keys) = value { keys.as_slice() } else { &[] };
        let names: Vec<_> = keys.iter().map(|key| format!("`{}`", shown(&key.text))).collect();
        let fix = match names.as_slice() {
            [] => "write out the entries that it refers to".to_owned(),
            _ => format!("write out the entries for {} here", names.join(", ")),
        };
        let problem = Problem::warning(
            ProblemKind::LineIgnored,
            origin,
            "the merge key `<<` is ignored, as in K3s",
        )
        .fix(fix);
        self.report(problem, keys.iter().any(|key| decides(&key.text)));
    }

    /// Reports entries in a second YAML document, after a `---` line.
    pub(super) fn behind(&mut self, entries: &[YamlEntry]) {
        let Some(first) = entries.first() else { return };
        let what = "everything after the line `---` is ignored, as in K3s";
        let problem = Problem::warning(
            ProblemKind::LineIgnored,
            ValueOrigin::File(first.position.clone()),
            what,
        )
        .found(format!("`{}`", shown(&first.name)))
        .fix("remove the line `---` before it");
        self.report(problem, entries.iter().any(|entry| decides(&entry.name)));
    }
}

fn decides(name: &str) -> bool {
    misspelled_roles::decides(name)
        || find_any(name).is_none() && misspelled_roles::meant(name).is_some()
}

fn meant(name: &str) -> &str {
    misspelled_roles::meant(name).unwrap_or(name)
}

fn shown(name: &str) -> String {
    name.chars().take(64).collect::<String>().escape_debug().to_string()
}

/// Returns the warning for an unknown key, with a suggestion if there is one.
fn of_name(origin: ValueOrigin, name: &str) -> Problem {
    if let Some(key) = misspelled_roles::meant(name) {
        let what = format!("unknown key `{}`", shown(name));
        if key == "agent" {
            return Problem::warning(ProblemKind::LineIgnored, origin, what)
                .expected("`agent`, which decides whether this board is a worker or a server")
                .fix("write `agent: true` instead for a worker, or remove the line for a server");
        }
        return Problem::warning(ProblemKind::LineIgnored, origin, what)
            .expected(format!("`{key}`, which decides whether this server bootstraps a cluster"))
            .suggests(key)
            .fix(format!("write `{key}`, or remove the line"));
    }
    if let Some((_, advice)) = RETIRED.iter().find(|(retired, _)| *retired == name) {
        let what = format!("{name} is no longer an option of k3s server and is ignored");
        return Problem::warning(ProblemKind::LineIgnored, origin, what).fix(*advice);
    }
    let problem = Problem::warning(
        ProblemKind::LineIgnored,
        origin,
        format!("unknown key `{}` is ignored", shown(name)),
    );
    match suggest::nearest(name, KEYS.iter().map(|key| key.name)) {
        Some(near) => {
            problem.suggests(near).fix(format!("write `{near}` if that is what you mean"))
        }
        None => problem.fix(
            "remove the line; `k3s-server server --help` and `k3s server --help` list the keys",
        ),
    }
}
