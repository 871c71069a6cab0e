//! Converts the entries of one file into values of known keys, interpreting them as K3s would.
//!
//! # Invariants
//!
//! - If K3s reads an unquoted word as different text, that text is used here too, with a warning
//!   ([`super::scalar`]). For a secret this is an error.
//! - Unknown keys are reported, and kept apart ([`super::unlisted`]). A problem with one key never
//!   hides a problem with another.
//! - No message contains a secret.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::key::{ConfigKey, KeyRole, RepeatMode, ValueKind};
use super::keys;
use super::misread_lines::{self, FoldedValue};
use super::origin::{TextPosition, ValueOrigin};
use super::problem::{Problem, ProblemKind, ProblemSeverity, Problems};
use super::scalar;
use super::unknown::IgnoredLines;
use super::unlisted::UnlistedSetting;
use super::yaml::{self, Scalar, YamlEntry, YamlValue};

/// One value and its origin.
#[derive(Clone, PartialEq, Eq)]
pub struct ConfigItem {
    /// The text as K3s would use it.
    pub text: String,
    /// The place where the value was set.
    pub origin: ValueOrigin,
}

impl fmt::Debug for ConfigItem {
    /// Omits the text, which may be a secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Item({})", self.origin)
    }
}

/// One entry of a file, which sets a key or appends to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assignment {
    /// The key, with deprecated names resolved.
    pub key: &'static ConfigKey,
    /// Whether the values are appended to earlier ones (`key+`).
    pub append: bool,
    pub items: Vec<ConfigItem>,
    /// The position of the key in the file.
    pub position: TextPosition,
}

/// The parsed contents of one configuration file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfigLayer {
    /// The assignments, in file order.
    pub assignments: Vec<Assignment>,
    /// The lines whose keys the table lacks, in file order.
    pub unlisted: Vec<UnlistedSetting>,
    /// Problems about ignored lines that may have been meant to choose between bootstrap and join.
    pub first_start_errors: Problems,
    /// The values of which messages may show only the first line.
    pub folded_values: Vec<FoldedValue>,
}

impl ConfigLayer {
    /// Returns whether all values that this file has given a key so far are among `items`.
    fn has_only(&self, key: &ConfigKey, items: &[ConfigItem]) -> bool {
        let texts: BTreeSet<_> = items.iter().map(|item| &item.text).collect();
        let assignments = self.assignments.iter().filter(|it| it.key.name == key.name);

        // Earlier lines were compared when the latest line without `+` replaced them.
        for assignment in assignments.rev() {
            if assignment.items.iter().any(|it| !it.text.is_empty() && !texts.contains(&it.text)) {
                return false;
            }
            if !assignment.append {
                break;
            }
        }
        true
    }

    /// Returns the first assignment that contains a secret in plain text.
    pub fn first_secret(&self) -> Option<&Assignment> {
        self.assignments.iter().find(|assignment| {
            assignment.key.is_secret() && assignment.items.iter().any(|item| !item.text.is_empty())
        })
    }
}

/// Parses the contents of a file whose name no message needs. See also [`read`].
pub fn read_unnamed(bytes: &[u8]) -> (ConfigLayer, Problems) {
    read("", bytes)
}

/// Parses a file. The problems may be only warnings, so the caller must check their severity.
pub fn read(name: &str, bytes: &[u8]) -> (ConfigLayer, Problems) {
    let content = match yaml::parse(name, bytes) {
        Ok(content) => content,
        Err(problems) => return (ConfigLayer::default(), problems),
    };
    let source = super::text::decode(bytes).unwrap_or_default();
    let lines: Vec<&str> = source.lines().collect();

    let mut problems = Problems::default();
    let mut ignored = IgnoredLines::default();
    let mut layer = ConfigLayer::default();
    let mut first_line: BTreeMap<&'static str, usize> = BTreeMap::new();
    for entry in content.entries {
        let Some(key) = known(&entry, &mut ignored) else {
            layer.unlisted.extend(UnlistedSetting::of(&entry));
            continue;
        };

        if let Some(problem) = misread_lines::lost_secret(key, &entry, &lines) {
            ignored.block_first_start(problem);
        }
        if let Some(folded) = FoldedValue::find(key, &entry, &lines) {
            if let Some(problem) = folded.indented_setting() {
                ignored.block_first_start(problem);
            }
            layer.folded_values.push(folded);
        }

        let items = items(key, &entry, &mut problems);
        if !entry.append
            && let Some(line) = first_line.insert(key.name, entry.position.line)
        {
            let is_lossless = items.as_ref().is_some_and(|items| layer.has_only(key, items));
            let kind = if is_lossless { ProblemKind::Advice } else { ProblemKind::LineIgnored };
            problems.push(set_twice(kind, key, line, &entry));
        }

        if let Some(items) = items {
            if key.kind == ValueKind::ListedServer && items.is_empty() && !entry.append {
                ignored.empty_list(&entry);
            }
            layer.assignments.push(Assignment {
                key,
                append: entry.append,
                items,
                position: entry.position,
            });
        }
    }
    ignored.behind(&content.behind);
    problems.append(ignored.warnings);
    layer.first_start_errors = ignored.first_start_errors;
    (layer, problems)
}

fn set_twice(
    kind: ProblemKind,
    key: &ConfigKey,
    earlier_line: usize,
    entry: &YamlEntry,
) -> Problem {
    let fix = if key.is_list() {
        format!("remove one line, or write `{}+:` to add to the list", key.name)
    } else {
        "remove one line".to_owned()
    };

    Problem::warning(
        kind,
        ValueOrigin::File(entry.position.clone()),
        format!("{} is set twice", key.name),
    )
    .about(key.name)
    .found(format!("lines {earlier_line} and {}", entry.position.line))
    .expected("only one; the later line is used, as in K3s")
    .fix(fix)
}

/// Returns the key that an entry sets, or reports a warning if it sets none.
fn known(entry: &YamlEntry, ignored: &mut IgnoredLines) -> Option<&'static ConfigKey> {
    let origin = ValueOrigin::File(entry.position.clone());
    let Some(key) = keys::find_any(&entry.name) else {
        ignored.no_key(entry);
        return None;
    };
    if key.name == "config" {
        ignored.warnings.push(
            Problem::warning(
                ProblemKind::LineIgnored,
                origin,
                "config has no effect inside a configuration file",
            )
            .fix("use --config or K3S_CONFIG_FILE, or put a file into the drop-in directory"),
        );
        return None;
    }
    let target = keys::resolve(key);
    if let KeyRole::Renamed(new) = key.role {
        ignored.warnings.push(
            Problem::warning(
                ProblemKind::Advice,
                origin,
                format!("{} is a deprecated name", key.name),
            )
            .fix(format!("write `{new}`")),
        );
    }
    Some(target)
}

/// Returns the values of an entry, or `None` if any of them has an error.
fn items(
    key: &'static ConfigKey,
    entry: &YamlEntry,
    problems: &mut Problems,
) -> Option<Vec<ConfigItem>> {
    let at_key = ValueOrigin::File(entry.position.clone());
    let scalars = match &entry.value {
        YamlValue::Mapping(_) => {
            problems.push(wrong_form(key, at_key, "a mapping"));
            return None;
        }
        YamlValue::Unusable(form) => {
            problems.push(wrong_form(key, at_key, form));
            return None;
        }
        YamlValue::One(scalar) => std::slice::from_ref(scalar),
        YamlValue::List(scalars) => scalars.as_slice(),
    };
    if !key.is_list() && 1 < scalars.len() {
        problems.push(
            Problem::warning(
                ProblemKind::LineIgnored,
                at_key,
                format!("{} takes one value", key.name),
            )
            .about(key.name)
            .found(format!("a list of {}", scalars.len()))
            .expected("one value; the last one is used, as in K3s")
            .fix(format!("write one value for `{}`", key.name)),
        );
    }
    let mut items = Vec::new();
    let mut all_right = true;
    for scalar in scalars {
        let origin = ValueOrigin::File(scalar.position.clone());
        let (text, problem) = text(key, scalar);
        all_right &=
            problem.as_ref().is_none_or(|problem| problem.severity != ProblemSeverity::Error);
        problems.extend(problem);
        items.extend(split(key, &text).map(|text| ConfigItem { text, origin: origin.clone() }));
    }
    all_right.then_some(items)
}

/// Splits a value into list items, if the key requires that. Empty list items are dropped.
pub fn split(key: &ConfigKey, text: &str) -> impl Iterator<Item = String> {
    let pieces: Vec<String> = match key.repeat {
        RepeatMode::Once => vec![text.to_owned()],
        RepeatMode::Many if text.is_empty() => Vec::new(),
        RepeatMode::Many => vec![text.to_owned()],
        RepeatMode::Split => text
            .split(',')
            .map(str::trim)
            .filter(|piece| !piece.is_empty())
            .map(str::to_owned)
            .collect(),
    };
    pieces.into_iter()
}

/// Reports a mapping or a nested list where values are expected. K3s would pass it on as garbled
/// text.
fn wrong_form(key: &ConfigKey, origin: ValueOrigin, form: &str) -> Problem {
    let severity = if key.is_used() { ProblemSeverity::Error } else { ProblemSeverity::Warning };
    let (expected, fix) = match (key.is_list(), key.kind) {
        (false, _) => ("one value", format!("write `{}: VALUE` on one line", key.name)),
        (true, ValueKind::Argument) => (
            "a value or a list of values",
            "write each as `- NAME=VALUE`, with an equals sign".to_owned(),
        ),
        (true, _) => ("a value or a list of values", "write each as `- VALUE`".to_owned()),
    };
    Problem::warning(
        ProblemKind::LineIgnored,
        origin,
        format!("{} has a value of the wrong type", key.name),
    )
    .about(key.name)
    .at(severity)
    .found(form)
    .expected(expected)
    .fix(fix)
}

/// Returns the text that K3s would use for a scalar, and a problem if that differs from what was
/// written.
fn text(key: &ConfigKey, scalar: &Scalar) -> (String, Option<Problem>) {
    if scalar.quoted {
        return (scalar.text.trim().to_owned(), None);
    }
    if scalar::is_null(&scalar.text) {
        return (String::new(), None);
    }
    if key.kind == ValueKind::Bool
        && let Some(value) = scalar::boolean(&scalar.text)
    {
        return (value.to_string(), None);
    }
    // Numbers are validated later, with a more specific message.
    if matches!(key.kind, ValueKind::Bool | ValueKind::Int(..)) {
        return (scalar.text.clone(), None);
    }
    let Some(reading) = scalar::upstream_reading(&scalar.text) else {
        return (scalar.text.clone(), None);
    };
    let origin = ValueOrigin::File(scalar.position.clone());
    // For these keys, `yes` and `off` mean the same as the booleans that they are read as.
    let takes_boolean = matches!(key.kind, ValueKind::Window | ValueKind::VolumeBackups);
    let kind = if takes_boolean { ProblemKind::Advice } else { ProblemKind::SuspiciousValue };
    let problem =
        Problem::warning(kind, origin, format!("{} is ambiguous without quotes", key.name))
            .about(key.name);
    let problem = if key.is_secret() {
        // A wrong guess would give this server a different secret from the other servers.
        let severity =
            if key.is_used() { ProblemSeverity::Error } else { ProblemSeverity::Warning };
        problem
            .at(severity)
            .found("a word that K3s reads as a number, a boolean or null, which changes the secret")
            .expected("text in quotes")
            .fix(format!("put the value of `{}` in double quotes", key.name))
    } else {
        problem
            .found(format!("{}, which K3s reads as {reading}", scalar.text))
            .expected("text in quotes")
            .fix(format!("write \"{}\", or \"{reading}\" if that is what you mean", scalar.text))
    };
    (reading, Some(problem))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layer(text: &str) -> (Vec<(&'static str, Vec<String>)>, String) {
        let (layer, problems) = read("f", text.as_bytes());
        let seen = layer
            .assignments
            .into_iter()
            .map(|a| (a.key.name, a.items.into_iter().map(|item| item.text).collect()))
            .collect();
        (seen, problems.to_string())
    }

    fn strings(items: &[&str]) -> Vec<String> {
        items.iter().map(|item| (*item).to_owned()).collect()
    }

    #[test]
    fn lists_split_at_commas_only_where_k3s_splits() {
        let (seen, problems) = layer(
            "disable: traefik, servicelb\ntls-san: [a, 'b,c']\nkubelet-arg: x=1,y=2\nnode-label: [a=b]\n",
        );

        assert_eq!(problems, "");
        assert_eq!(seen[0], ("disable", strings(&["traefik", "servicelb"])));
        assert_eq!(seen[1], ("tls-san", strings(&["a", "b", "c"])));
        assert_eq!(seen[2], ("kubelet-arg", strings(&["x=1,y=2"])));
        assert_eq!(seen[3], ("node-label", strings(&["a=b"])));
    }

    #[test]
    fn booleans_are_those_of_yaml_1_1_unquoted_and_of_go_quoted() {
        let (seen, problems) = layer("cluster-init: yes\ndebug: 'yes'\nselinux: 1\n");

        assert_eq!(problems, "");
        assert_eq!(seen[0].1, ["true"]);
        assert_eq!(seen[1].1, ["yes"], "left to the check of the kind, which refuses it");
        assert_eq!(seen[2].1, ["1"]);
    }

    #[test]
    fn ambiguous_words_are_read_as_k3s_reads_them_with_a_warning() {
        let (seen, problems) = layer("write-kubeconfig-mode: 0644\n");

        assert_eq!(seen, [("write-kubeconfig-mode", strings(&["420"]))]);
        assert_eq!(
            problems,
            "f:1:24: warning: write-kubeconfig-mode is ambiguous without quotes: found 0644, which K3s reads as 420, \
             expected text in quotes\n  fix: write \"0644\", or \"420\" if that is what you mean"
        );
        assert_eq!(layer("write-kubeconfig-mode: \"0644\"\n").1, "");
        assert_eq!(layer("write-kubeconfig-mode: 644\n").1, "");
    }

    #[test]
    fn refused_secrets_are_not_repeated() {
        for word in ["012345678901", "1e10", "yes", "0x1F", "1_000_000"] {
            let (seen, problems) = layer(&format!("token: {word}\n"));
            assert_eq!(seen, []);
            assert!(problems.contains("in double quotes"), "{problems}");
            assert!(!problems.contains(word), "{problems}");
        }
        assert_eq!(layer("token: 12345678\n").0, [("token", strings(&["12345678"]))]);
    }

    #[test]
    fn unknown_keys_are_dropped_with_the_nearest_name() {
        let (seen, problems) =
            layer("cluster-cird: 10.42.0.0/16\nno-deploy: traefik\nxyzzy: {a: [1]}\n");

        assert_eq!(seen, []);
        assert_eq!(
            problems,
            "f:1:1: warning: unknown key `cluster-cird` is ignored\n  fix: write `cluster-cidr` if that is what you mean\n\
             f:2:1: warning: no-deploy is no longer an option of k3s server and is ignored\n  fix: use `disable`\n\
             f:3:1: warning: unknown key `xyzzy` is ignored\n  fix: remove the line; `k3s-server server --help` and `k3s server --help` list the keys"
        );
    }

    #[test]
    fn repeated_keys_are_named_with_both_lines() {
        let (seen, problems) = layer("token: a\nt: b\ntls-san: x\ntls-san+: z\n");

        assert_eq!(seen.len(), 4);
        assert!(
            problems.starts_with("f:2:1: warning: token is set twice: found lines 1 and 2"),
            "{problems}"
        );
        assert_eq!(problems.matches("twice").count(), 1);
    }

    #[test]
    fn old_names_lead_to_the_new_key() {
        let (seen, problems) = layer("kube-controller-arg: a=b\n");

        assert_eq!(seen, [("kube-controller-manager-arg", strings(&["a=b"]))]);
        assert!(problems.contains("write `kube-controller-manager-arg`"));
    }

    #[test]
    fn every_problem_of_a_file_is_found() {
        let (_, problems) = layer("token: 0644\ncluster-init: {a: 1}\nconfig: /x\nnope: 1\n");

        assert_eq!(problems.matches("f:").count(), 4, "{problems}");
    }
}
