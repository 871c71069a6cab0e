//! Picks the data that each volume of an app gets.

use std::collections::BTreeSet;

use super::advice::{self, VolumeRestore};
use super::command::{self, GenerationChoice, RestoreIntent};
use crate::model::failure::{Result, VolumeFailure, VolumeFailureKind};
use crate::model::history;
use crate::model::records::DirectoryState;
use crate::model::state::{Volume, VolumeClusterState};
use crate::rules::apps;
use crate::rules::choice::{self, Candidate, Choice, LiveDirectory};

/// The age in seconds from which a recreated claim may have data that is worth more than the old.
const ESTABLISHED_AFTER: i64 = 86_400;

/// Returns whether the app of a recreated claim gets its earlier data only if a command names that.
/// This is so if the app has outgrown that data, or is not part of its namespace's latest
/// installation.
pub fn is_established(state: &VolumeClusterState, volume: &Volume) -> bool {
    let mut neighbours = state.bound_volumes().filter(|it| it.namespace() == volume.namespace());
    let has_later_installation =
        neighbours.any(|neighbour| neighbour.created_at - volume.created_at > ESTABLISHED_AFTER);

    has_later_installation
        || apps::restored_together(state, volume)
            .iter()
            .any(|it| has_outgrown_earlier_data(state, it))
}

fn has_outgrown_earlier_data(state: &VolumeClusterState, volume: &Volume) -> bool {
    if state.now - volume.created_at <= ESTABLISHED_AFTER {
        return false;
    }
    let bytes = choice::lines(state, &[&volume.name]).first().and_then(|data| data.bytes);
    choice::predecessors(state, volume).first().is_some_and(|largest| bytes > largest.bytes)
}

/// The data that a volume gets.
#[derive(Clone, Debug)]
pub enum SelectedData {
    /// What its directory has now.
    Present,
    /// The data that descends from all other.
    Newest(Box<Candidate>),
    /// The data that the operator has chosen over all other.
    Named(Box<Candidate>),
}

impl SelectedData {
    /// Returns the data that replaces the directory.
    pub fn candidate(&self) -> Option<&Candidate> {
        match self {
            Self::Present => None,
            Self::Newest(data) | Self::Named(data) => Some(data),
        }
    }
}

impl<'a> VolumeRestore<'a> {
    /// Returns the data for the volume and, unless it is restored alone, for the others of its app.
    pub fn select_for_app(&self) -> Result<Vec<(&'a Volume, SelectedData)>> {
        let own = self.select(self.command.intent()).map_err(|it| it.of(self.volume.label()))?;
        let mut all = vec![(self.volume, own.clone())];
        if self.command.is_alone {
            return Ok(all);
        }

        for volume in apps::restored_together(self.state, self.volume).into_iter().skip(1) {
            let data = self.select_for_companion(volume, &own);
            all.push((volume, data.map_err(|failure| failure.of(volume.label()))?));
        }
        self.check_instant(&all).map_err(|failure| failure.of(self.volume.label()))?;
        Ok(all)
    }

    fn select_for_companion(&self, volume: &Volume, own: &SelectedData) -> Result<SelectedData> {
        use RestoreIntent as Intent;
        let companion = VolumeRestore { volume, ..*self };
        let chosen = match (self.command.intent(), own.candidate()) {
            (Intent::Volume(_) | Intent::Generation(..) | Intent::Directory(_), Some(it)) => it,
            (intent, _) => return companion.select(intent),
        };
        if let Intent::Volume(_) = self.command.intent() {
            // Its volume of the same installation has shared some instant with the chosen one.
            let all = choice::everything(self.state, &chosen.volume).into_iter();
            let partners = all.filter_map(|it| advice::partner(self.state, volume, &it));
            if let Some(partner) = partners.max_by_key(|it| (it.generation().is_some(), it.time)) {
                return companion.select(Intent::Volume(&partner.volume));
            }
        } else if let Some(partner) = advice::partner(self.state, volume, chosen) {
            return Ok(SelectedData::Named(partner.into()));
        }
        let message =
            format!("it belongs to the same app, but has no data of the instant of {chosen}");
        Err(self.offer(message, None, std::slice::from_ref(chosen)))
    }

    /// Fails if the volumes would get generations of different instants, although they have an
    /// earlier one in common.
    fn check_instant(&self, all: &[(&Volume, SelectedData)]) -> Result<()> {
        let is_copy = |data: &&Candidate| data.generation().is_some();
        let Some(own) = all[0].1.candidate().filter(is_copy) else { return Ok(()) };

        let mut others = all[1..]
            .iter()
            .filter_map(|(volume, data)| Some((volume, data.candidate().filter(is_copy)?)));
        let Some((other, its)) = others.find(|(_, copy)| !self.may_combine(own, copy)) else {
            return Ok(());
        };

        let mut common = choice::of_volume(self.state, &own.volume);
        common.retain(|it| is_copy(&it) && it.obstacle.is_none() && self.has_partners(it));
        let Some(common) = common.into_iter().max_by_key(|it| it.time) else { return Ok(()) };

        let message = format!(
            "it has {own}, but {} of the same app has {its}, which is of another instant; --alone restores one claim",
            other.claim
        );
        Err(self.offer(message, None, &[common]))
    }

    /// Returns whether two volumes of an app may be restored from these generations.
    fn may_combine(&self, own: &Candidate, other: &Candidate) -> bool {
        let has_last_copy =
            choice::is_last_copy(self.state, own) || choice::is_last_copy(self.state, other);
        // The preview of `undelete` has said which claim is older, and the operator has agreed.
        let is_announced = !self.command.only.is_empty() && has_last_copy;
        choice::are_of_one_instant(self.state, own, other) || is_announced
    }

    /// Returns the data for this volume alone.
    pub fn select(&self, intent: RestoreIntent<'_>) -> Result<SelectedData> {
        let Self { state, volume, command } = *self;
        let named = match intent {
            RestoreIntent::Missing => return self.missing(),
            RestoreIntent::Newest => return self.newest(!state.is_up(&volume.node)),
            RestoreIntent::Predecessor if !command.sources.is_empty() => {
                let Some(source) = command.sources.get(&volume.name) else { return self.missing() };
                self.newest_of(source)?
            }
            RestoreIntent::LastCopy | RestoreIntent::Predecessor => {
                let earlier = self.recent_predecessors();
                match (!earlier.is_empty(), &command.claim) {
                    (true, None) => self.newest_of(&self.only(&earlier)?)?,
                    (true, Some(_)) => {
                        return Err(self.ambiguity(
                            &[earlier, choice::lines(state, &[&volume.name])].concat(),
                        ));
                    }
                    (false, None) => return self.missing(),
                    (false, Some(_)) => return self.newest(true),
                }
            }
            RestoreIntent::Volume(from) => self.newest_of(&self.source(from)?)?,
            RestoreIntent::Generation(at, None) => {
                self.generation(&volume.name, &self.recent_predecessors(), at)?
            }
            RestoreIntent::Generation(at, Some(from)) => {
                self.generation(&self.source(from)?, &[], at)?
            }
            RestoreIntent::Directory((node, path)) => {
                let names = [&*volume.name].into_iter().chain(state.other_volumes(volume));
                let mut all = names.flat_map(|name| choice::everything(state, name));
                let found = all.find(|it| {
                    it.directory().is_some_and(|it| (&it.node, &it.path) == (node, path))
                });
                self.one_of(&volume.name, Vec::from_iter(found), "directory that matches --use")?
            }
        };
        Ok(SelectedData::Named(named.into()))
    }

    /// Returns the earlier data that the operator may mean without naming it.
    fn recent_predecessors(&self) -> Vec<Candidate> {
        let earlier = choice::predecessors(self.state, self.volume);
        if earlier.is_empty() || is_established(self.state, self.volume) {
            Vec::new()
        } else {
            earlier
        }
    }

    fn missing(&self) -> Result<SelectedData> {
        let selected = self.newest(false)?;
        let own = self.state.live_directory(self.volume);
        let has_files = own.is_some_and(|own| own.state == DirectoryState::Present);

        if has_files
            && !self.command.may_restart
            && let Some(newer) = selected.candidate()
        {
            return Err(VolumeFailureKind::Diverged
                .because(format!("its directory lacks the data of {}", self.describe(newer)))
                .with_fix("repeat the command with --restart, which renames that directory"));
        }
        Ok(selected)
    }

    /// Returns whether the volume's directory is empty. Fails if its board could not examine it.
    fn is_directory_empty(&self) -> Result<bool> {
        let Self { state, volume, .. } = *self;
        let node = &volume.node;

        if state.survey_of(node).is_some()
            && let Some(directory) = state.live_directory(volume)
        {
            if let DirectoryState::Unmounted(point) = &directory.state {
                return Err(VolumeFailure::unmounted(node, point));
            }
            return Ok(directory.state == DirectoryState::Empty);
        }

        Err(VolumeFailure::other(format!("{node} has not reported its directory")).with_fix(
            format!(
                "check `journalctl -u k3s-server-volume-agent` on {node}, and repeat the command"
            ),
        ))
    }

    /// Selects the claim's newest data. With `gives_up_own`, the present directory does not count.
    fn newest(&self, gives_up_own: bool) -> Result<SelectedData> {
        let Self { state, volume, command } = *self;
        let is_empty = !gives_up_own && self.is_directory_empty()?;

        let all = choice::candidates(state, volume);
        let is_lost = command.may_restart
            && !command.moves(volume)
            && choice::has_started_empty(volume, &all);
        let live = if gives_up_own || is_lost {
            LiveDirectory::GivenUp
        } else {
            LiveDirectory::Considered
        };
        match choice::choose(state, volume, &all, live) {
            Choice::Newest(it) if it.is_live_directory_of(volume) => Ok(SelectedData::Present),
            Choice::Newest(it) if is_empty && it.bytes == Some(0) => Ok(SelectedData::Present),
            Choice::Newest(newest) => Ok(SelectedData::Newest(newest)),
            Choice::Nothing if is_empty => Ok(SelectedData::Present),
            undecided @ (Choice::Nothing | Choice::Undecided { .. }) => {
                Err(self.refusal(&undecided))
            }
        }
    }

    /// Returns the volume that `--from` means. The volume's own claim means one of its others.
    fn source(&self, text: &str) -> Result<String> {
        let Self { state, volume, .. } = *self;
        let mut names = command::named(state, text)?;
        if names.contains(&text) {
            return Ok(text.to_owned());
        }

        names.retain(|name| *name != volume.name);
        if let Some(bound) = state.bound_volumes().find(|it| names.contains(&&*it.name)) {
            return Ok(bound.name.clone());
        }

        let mut undecided = choice::predecessors(state, volume);
        undecided.retain(|it| names.contains(&&*it.volume));
        if !undecided.is_empty() {
            return self.only(&undecided);
        }

        // The same command, typed again, must not discard what the app has written since.
        let lines = choice::lines(state, &names);
        let present = choice::of_volume(state, &volume.name);
        let is_already_replaced = lines
            .iter()
            .map(|line| history::id_of_volume(&line.volume))
            .any(|id| present.iter().any(|data| data.descends_from(&id)));
        if self.command.at.is_none() && is_already_replaced {
            let message = "its present data has already replaced that of its earlier volumes";
            return Err(self.offer(
                message.to_owned(),
                Some("keep that data, which needs no command".to_owned()),
                &lines,
            ));
        }
        self.only(&lines)
    }

    /// Returns the volume of the only one of these lines of history.
    fn only(&self, lines: &[Candidate]) -> Result<String> {
        match lines {
            [only] => Ok(only.volume.clone()),
            [] => Err(self.lacks(self.volume.label(), "other volume with data")),
            [..] => Err(self.ambiguity(lines)),
        }
    }

    fn ambiguity(&self, lines: &[Candidate]) -> VolumeFailure {
        let names = lines.iter().map(|it| &it.volume);
        let usable = names.flat_map(|name| {
            let mut all = self.usable(name);
            all.retain(|it| it.obstacle.is_none());
            choice::newest(&all)
        });
        let usable: Vec<_> = usable.collect();
        if usable.is_empty() {
            return self.refusal(&Choice::among(lines.to_vec(), &[], Vec::new()));
        }
        self.offer("the claim has had several volumes with data".to_owned(), None, &usable)
    }

    /// Returns the data of a volume that this one can get. Of a claim in use, that is its copies.
    fn usable(&self, name: &str) -> Vec<Candidate> {
        let is_former = self.state.other_volumes(self.volume).contains(&name);
        let mut all = choice::of_volume(self.state, name);
        all.retain(|it| is_former || it.generation().is_some());
        all
    }

    fn newest_of(&self, name: &str) -> Result<Candidate> {
        self.one_of(name, choice::newest(&self.usable(name)), "consistent copy")
    }

    /// Returns a generation of a volume or of these predecessors. Each volume counts from 1.
    fn generation(
        &self,
        name: &str,
        earlier: &[Candidate],
        at: GenerationChoice,
    ) -> Result<Candidate> {
        let mut names = BTreeSet::from([name]);
        names.extend(earlier.iter().map(|it| &*it.volume));
        names.extend(self.state.earlier_repositories(name).map(|(name, _)| name));

        let mut found: Vec<_> =
            names.iter().flat_map(|it| choice::everything(self.state, it)).collect();
        found.retain(|candidate| candidate.generation().is_some_and(|it| at.matches(it)));

        if let GenerationChoice::NotAfter(_) = at {
            found = Vec::from_iter(found.into_iter().max_by_key(|it| it.time));
        } else if found.iter().any(|it| it.volume != found[0].volume) {
            choice::sort_by_size(&mut found);
            let message = "several volumes of the claim have a generation with that number";
            return Err(self.offer(message.to_owned(), None, &found));
        }

        // This refuses a number that two generations have, even if one has superseded the other.
        self.one_of(name, found, "generation that matches --at")
    }

    fn one_of(&self, name: &str, found: Vec<Candidate>, wanted: &str) -> Result<Candidate> {
        match &found[..] {
            [one] if one.obstacle.is_none() => Ok(one.clone()),
            [] => Err(self.lacks(name, wanted)),
            [..] => Err(self.refusal(&Choice::among(found, &self.usable(name), Vec::new()))),
        }
    }

    fn lacks(&self, name: &str, wanted: &str) -> VolumeFailure {
        let name = if name == self.volume.name { self.volume.label() } else { name };
        let fix = format!("run `k3s-server volume list {name}`, which shows all that it has");
        VolumeFailure::other(format!("it has no {wanted}")).with_fix(fix)
    }
}
