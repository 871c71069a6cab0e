//! Keeps this server's card within its budget. It measures the card, calls `budget::plan`, and
//! makes the kubelet delete unused images before any generation is deleted for their space.
//!
//! The kubelet does that only on a nearly full card. So while a backup needs more than is free, a
//! placeholder takes the free space down to that level. It is an unnamed file without data, which
//! costs no writes, and which neither a crash nor a power cut can leave behind.

use std::fs::File;
use std::io;
use std::path::Path;
use std::pin::pin;
use std::time::{Duration, Instant};

use rustix::fs::{FallocateFlags, Mode, OFlags};
use tokio::sync::Mutex;

use super::card::CardDirectory;
use super::index_space;
use crate::budget::{self, CardPlan, ImageCollection, MeasuredCard, PruningNotes};
use crate::card_space::CardSpace;
use crate::failure::Result;
use crate::records::BackupTarget;
use crate::state::VolumeClusterState;
use k3s_server_base::timings::Timings;

/// The time after which other work counts as late.
const LATE_AFTER: Duration = Duration::from_mins(1);

/// What the store remembers about its card between two plans.
pub(super) struct CardKeeper {
    pub(super) notes: PruningNotes,
    images: ImageCollection,
    placeholder: Option<Placeholder>,
    /// The start of the monotonic clock, which the kubelet's timer follows too.
    started: Instant,
}

struct Placeholder {
    file: File,
    bytes: u64,
}

impl CardKeeper {
    pub(super) fn new() -> Self {
        Self {
            notes: PruningNotes::default(),
            images: ImageCollection::default(),
            placeholder: None,
            started: Instant::now(),
        }
    }

    /// Returns the plan for the card, and the space on which that is based. It blocks.
    pub(super) fn plan(
        &mut self,
        state: &VolumeClusterState,
        target: &BackupTarget,
        directory: &CardDirectory,
    ) -> Result<(CardPlan, CardSpace)> {
        // A failure releases the placeholder.
        let placeholder = self.placeholder.take();
        let (visible, repositories) = directory.measure()?;
        self.observe(visible);
        self.notes.retain(&repositories);

        let held = placeholder.as_ref().map_or(0, |placeholder| placeholder.bytes);
        let card = MeasuredCard {
            target: target.clone(),
            space: CardSpace { free: visible.free + held, ..visible },
            repositories,
            are_images_collected: self.images.is_complete(),
        };
        let plan = budget::plan(state, &card, &self.notes);

        // A new placeholder would take the space on which a running backup has counted.
        let is_written =
            || state.volumes.values().any(|it| budget::may_be_copied_now(state, it, target));
        if plan.awaits_image_collection && (placeholder.is_some() || !is_written()) {
            self.start_image_collection(placeholder, directory, card.space)?;
        } else if !plan.has_waiting_backup {
            drop(placeholder);
            self.observe(card.space);
            self.images.end_shortage();
        }

        if let Err(error) = index_space::reserve(&directory.path, visible) {
            tracing::debug!("cannot reserve space for an index: {error}");
        }
        Ok((plan, card.space))
    }

    fn observe(&mut self, space: CardSpace) {
        let duration = Timings::of_process().image_collection;
        self.images.observe(space.is_low(), self.started.elapsed(), duration);
    }

    /// Takes the card's free space down to the level at which the kubelet deletes unused images.
    /// `space` counts the placeholder as free.
    fn start_image_collection(
        &mut self,
        placeholder: Option<Placeholder>,
        directory: &CardDirectory,
        space: CardSpace,
    ) -> Result<()> {
        if placeholder.is_none() && !space.is_low() {
            tracing::info!(
                "a backup needs more space than is free, so the card is filled for some minutes to \
                 make the kubelet delete unused images"
            );
        }

        match Placeholder::resized(placeholder, &directory.path, space.until_image_collection()) {
            Ok(resized) => self.placeholder = Some(resized),
            Err(error) => tracing::info!("cannot fill the card for the kubelet: {error}"),
        }

        let visible = directory.space()?;
        self.observe(visible);
        if !visible.is_low() {
            // ZFS accepts the request, and reserves nothing.
            self.placeholder = None;
            self.images.skip();
        }
        Ok(())
    }

    /// Releases the placeholder when no plan can be made.
    pub(super) fn pause(&mut self) {
        self.placeholder = None;
    }
}

/// Awaits work that delays the next plan, such as a request to a target that hangs. Only a plan
/// shrinks the placeholder for the apps, so this releases it. It does so repeatedly, because an
/// agent's request can create another one.
pub(super) async fn pause_while_late<T>(
    keeper: &Mutex<CardKeeper>,
    work: impl Future<Output = T>,
) -> T {
    let mut work = pin!(work);
    loop {
        if let Ok(result) = tokio::time::timeout(LATE_AFTER, &mut work).await {
            return result;
        }
        keeper.lock().await.pause();
    }
}

impl Placeholder {
    /// Returns a placeholder of this size. It shrinks when the apps take space meanwhile.
    fn resized(present: Option<Self>, directory: &Path, bytes: u64) -> io::Result<Self> {
        let file = match present {
            Some(present) => present.file,
            None => {
                let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
                rustix::fs::open(directory, flags, Mode::RUSR)?.into()
            }
        };

        file.set_len(bytes)?;
        if bytes > 0 {
            rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, bytes)?;
        }
        Ok(Self { file, bytes })
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_placeholder_is_released_within_a_minute_while_other_work_hangs() {
        let directory = tempfile::tempdir().unwrap();
        let keeper = Mutex::new(CardKeeper::new());

        let hanging = async {
            for _ in 0..3 {
                let placeholder = Placeholder::resized(None, directory.path(), 0).unwrap();
                keeper.lock().await.placeholder = Some(placeholder);

                sleep(Duration::from_secs(30)).await;
                assert!(keeper.lock().await.placeholder.is_some());
                sleep(Duration::from_secs(31)).await;
                assert!(keeper.lock().await.placeholder.is_none());
            }
        };
        pause_while_late(&keeper, hanging).await;
    }
}
