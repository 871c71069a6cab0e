//! The end of the output of `status`: the conditions with their fixes.
//!
//! The most urgent condition comes last, because the end of a long output is what stays visible in
//! a terminal.

use k3s_server_appliance::conditions::{Condition, ConditionGroup, HealthOverview};
use k3s_server_base::fix_steps;
use k3s_server_base::formatting::to_the_minute;
use k3s_server_base::wrap::hanging;

/// Returns the line, or the two lines, of the headline.
pub(super) fn headline(overview: &HealthOverview) -> String {
    hanging("", &overview.headline()) + "\n"
}

/// Returns the entries of all conditions.
pub(super) fn list(overview: &HealthOverview) -> String {
    entries(overview).concat()
}

/// Returns the entries with the headline above the last one, for an output that may not fit on a
/// screen.
pub(super) fn list_with_headline(overview: &HealthOverview) -> String {
    let mut entries = entries(overview);
    let most_urgent = entries.pop().unwrap_or_default();
    let gap = if entries.is_empty() { "" } else { "\n" };
    format!("{}{gap}{}{most_urgent}", entries.concat(), headline(overview))
}

fn entries(overview: &HealthOverview) -> Vec<String> {
    let groups = ConditionGroup::all(&overview.shown_conditions());
    groups.iter().rev().map(|group| entry(&group.summary(), overview)).collect()
}

fn entry(condition: &Condition, overview: &HealthOverview) -> String {
    let Condition { id, severity, since, sentence, remedy, .. } = condition;
    let lead = format!("{}: ", severity.word().to_uppercase());
    let or_earlier = if overview.may_have_begun_earlier(condition) { " or earlier" } else { "" };
    let what = format!("{sentence} ({id}, since {}{or_earlier})", to_the_minute(*since));

    let mut text = hanging(&lead, &what) + "\n";
    if !remedy.is_empty() {
        text += &(fix_steps::wrapped("  fix: ", remedy) + "\n");
    }
    text
}
