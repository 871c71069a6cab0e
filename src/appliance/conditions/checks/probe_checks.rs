//! Reports what the probe of each board has found: full or unwritable file systems, damaged
//! state of K3s, and configuration files that cannot be used.

use std::time::Duration;

use super::registries;
use crate::boards::probe::{
    FileSystemUse, LowFileSystem, ProbeResults, UnwritableFileSystem, WriteFault,
};
use crate::conditions::condition::{Kind, Severity};
use crate::conditions::tracker::Finding;
use crate::rollout::RolloutBoard;
use k3s_server_base::formatting::{one_line, shell_word};
use k3s_server_base::timings::Timings;
use k3s_server_k3s::service::registries::FAULTY_FIX;
use k3s_server_settings::config::last_settings;

const MOUNT_GRACE_PERIOD: Duration = Duration::from_secs(30);

pub(crate) fn evaluate(boards: &[RolloutBoard]) -> Vec<Finding> {
    let mut found = registries::evaluate(boards);
    for board in boards {
        let Some(state) = &board.state else { continue };
        let name = &one_line(&board.name);
        let probe = &state.probe;
        let all = [
            full(name, probe, board.is_worker),
            unwritable(name, probe),
            damaged(name, probe),
            lost_config(name, probe),
            faulty_registries(name, probe),
            unknown(name, probe),
        ];
        found.extend(all.into_iter().flatten().map(|finding| finding.on(name)));
    }
    found
}

/// Returns the problems that a worker's own probe has found, each with its fix.
pub fn of_local_probe(name: &str) -> Vec<(String, String)> {
    let probe = &ProbeResults::read();
    let all = [
        full(name, probe, true),
        unwritable(name, probe),
        damaged(name, probe),
        lost_config(name, probe),
        faulty_registries(name, probe),
    ];
    all.into_iter().flatten().map(|finding| (finding.sentence, finding.remedy)).collect()
}

/// Describes file systems with their states. Also returns the first mount point, quoted for a
/// shell.
fn describe<'a>(
    name: &str,
    all: impl Iterator<Item = (&'a FileSystemUse, &'a str)>,
) -> Option<(String, String)> {
    let mut all = all.peekable();
    let point = shell_word(&all.peek()?.0.point.to_string_lossy());
    let part = |(file_system, state): (&FileSystemUse, &str)| {
        let volumes = match (&file_system.first_volume, file_system.volume_count) {
            (None, _) => String::new(),
            (Some(first), 0 | 1) => format!(", with the volume {first},"),
            (Some(first), count) => format!(", with the volume {first} and {} more,", count - 1),
        };
        format!("{}{volumes} {state}", file_system.point.display())
    };
    let parts: Vec<_> = all.map(part).collect();
    Some((one_line(&format!("On {name}, the file system {}", parts.join(", and "))), point))
}

fn full(name: &str, probe: &ProbeResults, is_worker: bool) -> Option<Finding> {
    // The file system of a server's datastore has the condition `card-full`.
    let is_reported = |low: &&LowFileSystem| is_worker || !low.file_system.has_datastore;
    let all = probe.low_file_systems.iter().filter(is_reported);
    let all =
        all.map(|it| (&it.file_system, if it.is_full { "is full" } else { "is nearly full" }));
    let (sentence, point) = describe(name, all)?;
    let fix = format!(
        "free space there, or enlarge the file system; `sudo du -xh -d 2 {point}` on {name} shows \
         what uses it"
    );
    Some(Finding::new(Kind::DiskFull, sentence, &fix))
}

fn unwritable(name: &str, probe: &ProbeResults) -> Option<Finding> {
    let state = |it: &UnwritableFileSystem| match it.fault {
        WriteFault::ReadOnly => "is read-only",
        WriteFault::NotMounted => "is not mounted",
        WriteFault::NotResponding => "does not respond",
        WriteFault::Failing => "returns errors",
    };
    let all = &probe.unwritable_file_systems;
    let (sentence, point) = describe(name, all.iter().map(|it| (&it.file_system, state(it))))?;
    let reboot = format!(
        "`sudo journalctl -k -p warning` on {name} shows the cause. Check the cable and the power \
         supply of that disk or its server, and then run `sudo systemctl reboot` on {name}"
    );
    let fix = match all.first()?.fault {
        WriteFault::NotMounted => {
            format!("connect the disk, and run `sudo mount {point}` on {name}")
        }
        WriteFault::ReadOnly => format!(
            "{reboot}. If it is read-only on purpose, give it the option `ro` in /etc/fstab"
        ),
        WriteFault::NotResponding | WriteFault::Failing => reboot,
    };
    // A USB disk with `nofail` may be mounted after this server has started.
    let may_be_late = all.iter().all(|it| it.fault == WriteFault::NotMounted);
    let grace_period =
        if may_be_late { Timings::of_process().pause(MOUNT_GRACE_PERIOD) } else { Duration::ZERO };
    Some(Finding { grace_period, ..Finding::new(Kind::DiskUnwritable, sentence, &fix) })
}

fn damaged(name: &str, probe: &ProbeResults) -> Option<Finding> {
    let sentence =
        format!("K3s on {name} cannot run pods, because {} is damaged", probe.damaged_state?);
    let fix = format!(
        "run `sudo k3s-server k3s repair` on {name}; it quarantines the damaged files, and changes \
         no volume"
    );
    Some(Finding::new(Kind::K3sStateDamaged, sentence, &fix))
}

fn lost_config(name: &str, probe: &ProbeResults) -> Option<Finding> {
    let path = probe.lost_config.as_ref()?;
    let sentence = format!(
        "{} on {name} has lost its settings, so its last ones stay in force",
        path.display()
    );
    let fix = format!("on {name}, {}", last_settings::fix(path));
    Some(Finding::new(Kind::ConfigLost, one_line(&sentence), &one_line(&fix)))
}

fn faulty_registries(name: &str, probe: &ProbeResults) -> Option<Finding> {
    let faulty = probe.faulty_registries.as_ref()?;
    // The board may never need the part that has no effect.
    let severity = if faulty.problem.is_unusable { Severity::Warning } else { Severity::Notice };
    let sentence = one_line(&format!("On {name}, {faulty}"));
    Some(Finding::new(Kind::RegistriesInvalid, sentence, FAULTY_FIX).with(severity))
}

fn unknown(name: &str, probe: &ProbeResults) -> Option<Finding> {
    probe.lacks_probe.then(|| {
        let sentence = format!("The file systems of {name} are not being checked");
        let fix = "run `sudo systemctl restart k3s-server-probe` on that node; if this persists, look \
                   for a hung disk in `journalctl -k`";
        let grace_period = Timings::of_process().task_failure_timeout;
        Finding { grace_period, ..Finding::new(Kind::Unknown, sentence, fix) }
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn full_file_system_is_reported_unless_it_has_the_datastore_of_a_server() {
        let card = json!({ "point": "/", "has_datastore": true, "directories": ["/"] });
        for (low, is_worker, expected) in [
            (json!({ "point": "/var/log", "directories": ["/var/log/pods"] }), false, 1),
            (card.clone(), false, 0),
            (card, true, 1),
        ] {
            let state = serde_json::from_value(json!({ "low_file_systems": [low] })).unwrap();
            let board = RolloutBoard { is_worker, state, ..RolloutBoard::default() };
            let kinds: Vec<_> = evaluate(&[board]).iter().map(|finding| finding.kind).collect();
            assert_eq!(kinds, vec![Kind::DiskFull; expected], "{low}");
        }
    }
}
