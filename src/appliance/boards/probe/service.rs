//! The loop of `k3s-server-probe.service`.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use std::{fs, io};

use super::file_system::{FileSystemState, Shortage};
use super::files::{
    FileSystemUse, LowFileSystem, ProbeRequest, ProbeResults, UnwritableFileSystem, WriteFault,
};
use super::input_files::{MissingFiles, find_lost_config};
use super::k3s_settings::K3sSettings;
use super::mounts::{self, UsedMount};
use super::path_units;
use k3s_server_base::hardware;
use k3s_server_base::run_dir;
use k3s_server_base::state_dir::turn_file;
use k3s_server_base::timings::Timings;
use k3s_server_k3s::K3sPaths;
use k3s_server_k3s::handover::watched_files;
use k3s_server_k3s::repair::runtime_state;
use k3s_server_k3s::service::registries::{FaultyRegistries, RegistriesFile, configured_path};

const INTERVAL: Duration = Duration::from_secs(10);

/// The interval between checks of the path units, each of which starts a process.
const UNITS_INTERVAL: Duration = Duration::from_mins(1);

/// The time between the start of the checks and the publication of their results.
const RESULT_DELAY: Duration = Duration::from_millis(500);

/// The time after which a check counts as hung, without and with a test write. A write may have to
/// wait for all that an image pull has written.
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);
const WRITE_TIMEOUT: Duration = Duration::from_mins(2);

/// The longest list in a report, whose size is limited.
const REPORTED_MAX: usize = 4;

/// A file that only `image/bake` installs. Other systems have their own way to get updates.
const IMAGE_MARKER: &str = "/etc/systemd/system-preset/10-k3s-server-first-boot.preset";

/// A repeated check that may hang. It occupies at most one thread.
#[derive(Default)]
struct BackgroundCheck<T> {
    latest: T,
    /// The unfinished run, and the time at which it counts as hung.
    running: Option<(JoinHandle<T>, Instant)>,
}

impl<T: Clone + Send + 'static> BackgroundCheck<T> {
    /// Starts a run that gets the latest result, unless the previous run is unfinished.
    fn start(
        &mut self,
        timeout: Duration,
        check: impl FnOnce(T) -> T + Send + 'static,
    ) -> io::Result<()> {
        if self.running.is_none() {
            let latest = self.latest.clone();
            let thread = thread::Builder::new().spawn(|| check(latest))?;
            self.running = Some((thread, Instant::now() + timeout));
        }
        Ok(())
    }

    /// Returns the latest result, or `None` if the check hangs.
    fn result(&mut self) -> Option<&T> {
        if let Some((thread, _)) = self.running.take_if(|(thread, _)| thread.is_finished()) {
            self.latest = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        }
        let is_in_time = self.running.as_ref().is_none_or(|(_, limit)| Instant::now() < *limit);
        is_in_time.then_some(&self.latest)
    }
}

/// Checks the board and publishes the results. Returns only after an error.
pub fn run() -> io::Result<()> {
    let mut checks = BTreeMap::<PathBuf, BackgroundCheck<FileSystemState>>::new();
    let mut damage = BackgroundCheck::default();
    let mut input_files = BackgroundCheck::default();
    let mut handover = BackgroundCheck::default();
    let mut registries = BackgroundCheck::default();
    let mut lost_config = BackgroundCheck::default();
    let mut failed_units = BackgroundCheck::default();
    let mut units_checked = Instant::now();
    let timings = Timings::of_process();

    loop {
        let request = match ProbeRequest::read() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                thread::sleep(RESULT_DELAY);
                continue;
            }
            request => request?,
        };

        let fstab = fs::read_to_string("/etc/fstab").unwrap_or_default();
        let used_mounts = mounts::used(&request, &hardware::host_mounts(), &fstab);
        checks.retain(|point, _| used_mounts.iter().any(|used| used.mount.point == *point));

        // The checks run in the background, because a failing disk can block them.
        let now = Instant::now();
        for used in used_mounts.iter().cloned() {
            let check = checks.entry(used.mount.point.clone()).or_default();
            let timeout =
                if check.latest.is_write_due(&used, now) { WRITE_TIMEOUT } else { CHECK_TIMEOUT };
            check.start(timeout, move |state| state.check(&used, now))?;
        }
        let settings = K3sSettings::default();
        let shared_settings = settings.clone();
        input_files.start(CHECK_TIMEOUT, move |_| MissingFiles::find(&shared_settings))?;
        handover.start(CHECK_TIMEOUT, |()| repeat_outdated_handover())?;
        registries.start(CHECK_TIMEOUT, move |_| check_registries(&settings))?;
        lost_config.start(CHECK_TIMEOUT, |_| find_lost_config())?;
        if now >= units_checked + timings.pause(UNITS_INTERVAL) {
            units_checked = now;
            failed_units.start(CHECK_TIMEOUT, |_| path_units::start_failed())?;
        }
        damage.start(WRITE_TIMEOUT, move |_| runtime_state::find_damage(&request.k3s))?;
        thread::sleep(RESULT_DELAY);

        // Taking the result allows the next run.
        handover.result();
        let damaged_state = damage.result().copied().flatten();
        let missing_files = input_files.result().cloned();
        let registries = registries.result().cloned().unwrap_or_default();
        let mut results = ProbeResults {
            damaged_state,
            missing_files,
            failed_units: failed_units.result().cloned().unwrap_or_default(),
            registries: registries.file,
            faulty_registries: registries.fault,
            lost_config: lost_config.result().cloned().flatten(),
            ..ProbeResults::default()
        };
        for used in used_mounts {
            let state = checks.get_mut(&used.mount.point).and_then(BackgroundCheck::result);
            add(&mut results, used, state);
        }
        results.low_file_systems.truncate(REPORTED_MAX);
        results.unwritable_file_systems.truncate(REPORTED_MAX);
        results.image_updated_at = image_updated_at();
        results.publish()?;

        thread::sleep(timings.pause(INTERVAL));
    }
}

/// The result of checking `registries.yaml`.
#[derive(Clone, Default)]
struct RegistriesCheck {
    file: Option<RegistriesFile>,
    fault: Option<FaultyRegistries>,
}

fn check_registries(settings: &K3sSettings) -> RegistriesCheck {
    let Some(path) = configured_path(&K3sPaths::default(), |role| settings.of_role(role).clone())
    else {
        return RegistriesCheck::default();
    };
    RegistriesCheck { file: RegistriesFile::at(&path), fault: FaultyRegistries::at(path) }
}

/// Returns when the image's packages were installed or last updated, by a rollout or by hand. The
/// time of the bake does not count, because the bake upgrades none of them.
fn image_updated_at() -> Option<i64> {
    // An update replaces at least one of these every few weeks, but an installation rarely does.
    const PACKAGES: [&str; 6] =
        ["base-files", "libc-bin", "openssh-server", "openssl", "raspi-firmware", "systemd"];
    if !Path::new(IMAGE_MARKER).exists() {
        return None;
    }

    let lists = PACKAGES.map(|package| format!("/var/lib/dpkg/info/{package}.list"));
    let files = lists.iter().map(PathBuf::from).chain([turn_file(super::KEPT_BACK)]);
    files.filter_map(|file| Some(fs::metadata(file).ok()?.mtime())).max()
}

fn repeat_outdated_handover() {
    if let Err(error) = watched_files::hand_over_if_changed(Path::new(run_dir::HANDOVER)) {
        tracing::warn!("cannot repeat the handover after a change of K3s' files: {error}");
    }
}

/// Adds the problems of one mount. `state` is `None` if its check hangs.
fn add(results: &mut ProbeResults, used: UsedMount, state: Option<&FileSystemState>) {
    let mut file_system = used.usage;
    file_system.directories.truncate(1);
    if let Some(point) = state.and_then(|state| state.missing_mount.clone()) {
        let file_system = FileSystemUse { point, ..FileSystemUse::default() };
        let fault = WriteFault::NotMounted;
        results.unwritable_file_systems.push(UnwritableFileSystem { file_system, fault });
    }
    if let Some(fault) = state.map_or(Some(WriteFault::NotResponding), |state| state.fault) {
        results.unwritable_file_systems.push(UnwritableFileSystem { file_system, fault });
    } else if let Some(shortage) = state.and_then(|state| state.shortage) {
        let is_full = shortage == Shortage::Full;
        results.low_file_systems.push(LowFileSystem { file_system, is_full });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn hung_check_has_no_result_and_is_not_started_again_until_it_returns() {
        let (release, released) = mpsc::channel();
        let mut check = BackgroundCheck::default();
        check.start(Duration::ZERO, move |_| released.recv().unwrap()).unwrap();
        check.start(CHECK_TIMEOUT, |_| 2).unwrap();
        assert_eq!(check.result(), None);

        release.send(1).unwrap();
        while check.result().is_none() {
            thread::yield_now();
        }
        assert_eq!(check.result(), Some(&1));
    }
}
