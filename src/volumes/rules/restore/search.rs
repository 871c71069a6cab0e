//! Decides which generations `volume get` and `volume files` search for a path, and in which order.

use std::cmp::Reverse;
use std::fmt;
use std::str::FromStr;

use super::command::{self, GenerationChoice};
use crate::model::failure::{Result, VolumeFailure};
use crate::model::snapshot_paths::{VOLUME, exclude_pattern};
use crate::model::state::VolumeClusterState;
use crate::rules::choice::{self, Candidate};
use k3s_server_base::fix_steps::{self, quoted};

/// A path below the top of a volume, or that top itself. No character in it has a special meaning.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VolumePath {
    names: Vec<String>,
}

impl FromStr for VolumePath {
    type Err = &'static str;

    fn from_str(text: &str) -> std::result::Result<Self, Self::Err> {
        let names = text.split('/').filter(|name| !matches!(*name, "" | "."));
        let names: Vec<_> = names.map(str::to_owned).collect();
        if names.iter().any(|name| name == "..") {
            return Err(
                "expected a path from the top of the volume without .., such as photos/2026",
            );
        }
        Ok(Self { names })
    }
}

impl fmt::Display for VolumePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "/{}", self.names.join("/"))
    }
}

impl VolumePath {
    /// Returns the absolute path in both snapshots of a generation.
    pub fn in_snapshot(&self) -> String {
        self.names.iter().fold(format!("/{VOLUME}"), |parent, name| format!("{parent}/{name}"))
    }

    /// Returns the patterns for restic's `--exclude` that leave only this path and its parents.
    /// restic accepts no `--include` beside the exclusions that sparse files need.
    pub fn exclusion_of_others(&self) -> Vec<String> {
        let mut patterns = Vec::new();
        let mut parent = format!("/{VOLUME}");
        for name in &self.names {
            patterns.push(format!("{parent}/*"));
            parent = format!("{parent}/{}", exclude_pattern(name));
            patterns.push(format!("!{parent}"));
        }
        patterns
    }
}

/// The operator's question for a path in the copies of a claim.
#[derive(Clone, Debug)]
pub struct FileQuery {
    /// The claim, or the name of one of its PersistentVolumes.
    pub claim: String,
    pub path: VolumePath,
    pub at: Option<GenerationChoice>,
}

impl FileQuery {
    /// Returns the generations of all volumes that the claim has had, newest first.
    fn all_generations(&self, state: &VolumeClusterState) -> Result<Vec<Candidate>> {
        let names = command::named(state, &self.claim)?;
        let mut all: Vec<_> = names.iter().flat_map(|it| choice::everything(state, it)).collect();
        all.retain(|candidate| candidate.generation().is_some());
        all.sort_by_key(|it| Reverse((it.time, it.generation().map(|it| it.number))));
        Ok(all)
    }

    /// Returns the generations to search, newest first. As in a restore, an unverified one is used
    /// only if `--at` names it.
    pub fn generations(&self, state: &VolumeClusterState) -> Result<Vec<Candidate>> {
        let at = self.at.unwrap_or(GenerationChoice::NotAfter(i64::MAX));
        let mut found = self.all_generations(state)?;
        found.retain(|candidate| candidate.generation().is_some_and(|it| at.matches(it)));

        if found.is_empty() {
            let wanted = match self.at {
                Some(_) => "generation that matches --at",
                None => "consistent generation",
            };
            let failure = VolumeFailure::other(format!("{} has no {wanted}", self.claim));
            return Err(failure.with_fix(format!(
                "choose one from `k3s-server volume list {}`, and name it with --at",
                quoted(&self.claim)
            )));
        }

        match self.at {
            None => {}
            Some(GenerationChoice::NotAfter(_)) => found.truncate(1),
            Some(GenerationChoice::Number(_) | GenerationChoice::Id(_)) if found.len() > 1 => {
                return Err(ambiguous(&found));
            }
            Some(GenerationChoice::Number(_) | GenerationChoice::Id(_)) => {}
        }
        Ok(found)
    }

    /// Returns the failure of a search that has not found the path. `unread` has the generations
    /// that could not be searched, each with the cause.
    pub fn not_found(
        &self,
        state: &VolumeClusterState,
        searched: &[&Candidate],
        unread: &[(&Candidate, VolumeFailure)],
    ) -> VolumeFailure {
        let path = quoted(&self.path.to_string());
        let mut lines = vec![format!("cannot find {path} in the copies of {}", self.claim)];
        let numbers = searched.iter().filter_map(|it| Some(it.generation()?.number.to_string()));
        if !searched.is_empty() {
            lines.push(format!("searched generations: {}", Vec::from_iter(numbers).join(", ")));
        }
        lines.extend(unread.iter().map(|(it, cause)| format!("cannot read {it}: {cause}")));

        if self.at.is_none() {
            let all = self.all_generations(state).unwrap_or_default();
            let unverified = all.iter().filter(|candidate| candidate.is_unverified());
            lines.extend(unverified.map(|it| format!("{it} is searched only with --at")));
        }

        let fix = match unread.first() {
            Some((_, cause)) => cause
                .fix
                .clone()
                .unwrap_or_else(|| "remove that cause, and repeat the command".to_owned()),
            None => format!(
                "name the path from the top of the volume, which `k3s-server volume files {}` \
                 lists",
                quoted(&self.claim)
            ),
        };
        VolumeFailure::other(lines.join("\n")).with_fix(fix)
    }
}

fn ambiguous(found: &[Candidate]) -> VolumeFailure {
    let mut steps = Vec::new();
    for (position, candidate) in found.iter().enumerate() {
        let or = if position == 0 { "" } else { "or " };
        steps.push(format!("{or}use --at id:{} for {candidate}", candidate.id));
    }
    VolumeFailure::other("several generations of the claim have that number")
        .with_fix(fix_steps::numbered(steps))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::records::{BackupTarget, Generation};
    use crate::tests;

    #[test]
    fn path_begins_at_the_top_of_the_volume_and_cannot_leave_it() {
        let in_snapshot = |text: &str| text.parse::<VolumePath>().map(|it| it.in_snapshot());

        for top in ["", ".", "/"] {
            assert_eq!(in_snapshot(top).unwrap(), "/volume");
        }
        assert_eq!(in_snapshot("/a//./-b c/").unwrap(), "/volume/a/-b c");
        assert!(in_snapshot("a/../../removed").is_err());
    }

    #[test]
    fn search_covers_earlier_volumes_and_takes_an_unverified_generation_only_by_name() {
        let mut state = tests::cluster();
        for (name, number, time) in [("old", 1, 10), ("old", 2, 20), ("pv", 1, 30), ("pv", 3, 40)] {
            let record = &mut state.records.entry(name.to_owned()).or_default().0;
            "home/data".clone_into(&mut record.claim);
            let id = format!("{time:08x}");
            let generation =
                Generation { number, id, time, is_unverified: number == 3, ..Default::default() };
            record
                .repository_mut(&BackupTarget::Server("pi-2".into()))
                .generations
                .push(generation);
        }
        let times = |at| {
            let query = FileQuery { claim: "data".into(), path: VolumePath::default(), at };
            query.generations(&state).map(|all| Vec::from_iter(all.iter().map(|it| it.time)))
        };

        assert_eq!(times(None).unwrap(), [30, 20, 10]);
        assert_eq!(times(Some(GenerationChoice::NotAfter(29))).unwrap(), [20]);
        assert_eq!(times(Some(GenerationChoice::Number(3))).unwrap(), [40]);
        assert_eq!(times(Some(GenerationChoice::Id(10))).unwrap(), [10]);
        let fix = times(Some(GenerationChoice::Number(1))).unwrap_err().fix.unwrap();
        assert!(fix.contains("--at id:0000000a") && fix.contains("--at id:0000001e"), "{fix}");
        assert!(times(Some(GenerationChoice::Number(9))).is_err());
    }
}
