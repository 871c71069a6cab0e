//! Determines from the output of a failed `apt-get update` which repositories are the cause. apt
//! has no other interface for that.

use std::collections::{BTreeMap, BTreeSet};

/// One suite of a repository. apt prints its URL without a password.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Source<'a> {
    url: &'a str,
    suite: &'a str,
}

impl<'a> Source<'a> {
    /// Parses a line such as `Get:5 http://a.example/debian trixie/main arm64 Packages [9 kB]`.
    fn of_line(line: &'a str) -> Option<Self> {
        if !["Hit:", "Get:", "Err:"].iter().any(|result| line.starts_with(result)) {
            return None;
        }
        // A flat repository may have an empty suite, so two spaces count as two separators.
        let mut words = line.split(' ').skip(1);
        Some(Self { url: words.next()?, suite: words.next()?.split('/').next()? })
    }

    /// Returns whether a line is one of the final errors, and concerns this source. One that has
    /// expired or changed its label appears only there, because its download succeeds.
    fn fails_in(self, line: &str) -> bool {
        let Self { url, suite } = self;
        let mentions = [
            format!("{url} {suite} "),
            format!("{url} {suite}/"),
            format!("{url}/dists/{suite}/"),
            format!("{url}/{suite}/"),
            format!("{url}/InRelease"),
        ];
        line.starts_with("E: ") && mentions.iter().any(|mention| line.contains(mention))
    }
}

/// Returns the source of each failed download. apt numbers its downloads, and may print an error
/// for each compression that it tries, so only the last result of a number counts.
fn failed_downloads(output: &str) -> Vec<Source<'_>> {
    let mut failed = BTreeMap::new();
    for line in output.lines() {
        let number = line.split([':', ' ']).nth(1);
        if line.starts_with("Err:") {
            failed.insert(number, line);
        } else if ["Hit:", "Get:", "Ign:"].iter().any(|result| line.starts_with(result)) {
            failed.remove(&number);
        }
    }
    failed.into_values().filter_map(Source::of_line).collect()
}

/// Returns the URLs of the failed repositories, if another one on the network has worked. Returns
/// `None` for an outage of all, and for a failure that no repository explains.
pub(super) fn partial_failure(output: &str) -> Option<BTreeSet<&str>> {
    let undelivered = failed_downloads(output);
    let mut failed = BTreeSet::new();
    let mut has_any_worked = false;

    for source in output.lines().filter_map(Source::of_line) {
        if undelivered.contains(&source) || output.lines().any(|line| source.fails_in(line)) {
            failed.insert(source.url);
        } else if source.url.contains("://") {
            has_any_worked = true;
        }
    }

    if has_any_worked && !failed.is_empty() { Some(failed) } else { None }
}

/// Returns whether downloads have failed, but only from the repositories with these URLs.
pub(super) fn explain_errors(failing: &[String], output: &str) -> bool {
    let sources = failed_downloads(output);
    !sources.is_empty() && sources.iter().all(|source| failing.iter().any(|url| url == source.url))
}

#[cfg(test)]
mod tests {
    use super::*;

    const WORKS: &str =
        "Err:1 http://a.test ./ Packages\nGet:1 http://a.test ./ Packages [204 B]\n";
    const LOCAL: &str = "Get:1 file:/etc/apt/mirrors/debian.list Mirrorlist [30 B]\n";

    #[test]
    fn failure_is_partial_only_beside_a_working_repository_on_the_network() {
        for failure in [
            "Ign:2 http://b.test ./ InRelease\nErr:3 http://b.test ./ Release\n  404  Not Found",
            "Get:2 http://b.test  InRelease\nErr:3 http://b.test  Packages",
            "Get:2 http://b.test all InRelease\nErr:3 http://b.test all/main arm64 Packages",
            "Get:2 http://b.test all InRelease\n\
             E: Repository 'http://b.test all InRelease' changed its 'Label' value from 'a' to 'b'",
            "Hit:2 http://b.test all InRelease\n\
             E: Release file for http://b.test/dists/all/InRelease is expired",
        ] {
            let beside_another = format!("{WORKS}{failure}");
            assert_eq!(
                partial_failure(&beside_another),
                Some(["http://b.test"].into()),
                "{failure}"
            );
            assert_eq!(partial_failure(&format!("{LOCAL}{failure}")), None, "{failure}");
        }
        assert_eq!(partial_failure(&format!("{WORKS}E: Write error")), None);
    }

    #[test]
    fn only_downloads_from_a_failing_repository_may_be_missing() {
        let failing = ["http://b.test".to_owned()];
        assert!(explain_errors(&failing, "Err:1 http://b.test ./ helm 2"));
        assert!(!explain_errors(&failing, "Err:1 http://a.test trixie/main arm64 vim 2"));
        assert!(!explain_errors(&failing, "E: You don't have enough free space"));
    }
}
