//! What K3s' unit notes of its runs, as links in the handover's runtime directory. So the daemon
//! knows what K3s does without asking systemd, also on a host without D-Bus.

use std::fs;
use std::io;
use std::path::Path;

/// systemd's id of the run, from before its start until after its end.
const RUN: &str = "k3s.run";

/// There until K3s has told systemd that it is ready.
const STARTING: &str = "k3s.starting";

/// systemd's count of restarts, as of the last start.
const RESTARTS: &str = "k3s.restarts";

/// There once the board shuts down.
const FAREWELL: &str = "farewell";

/// Whether the board shuts down.
pub fn goes_down(directory: &Path) -> bool {
    directory.join(FAREWELL).exists()
}

/// Names the K3s that runs; empty if none does. When it changes, the one before has ended.
pub fn current(directory: &Path) -> io::Result<String> {
    match fs::read_link(directory.join(RUN)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        run => Ok(run?.display().to_string()),
    }
}

/// Whether the K3s that runs has yet to say that it is ready.
pub fn is_starting(directory: &Path) -> bool {
    directory.join(STARTING).is_symlink()
}

/// How often systemd has restarted K3s since it was started on purpose.
pub fn restarts(directory: &Path) -> Option<u32> {
    fs::read_link(directory.join(RESTARTS)).ok()?.to_str()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unit_of_k3s_keeps_these_links() {
        let dropin = include_str!("../../systemd/k3s.dropin");
        for name in [RUN, STARTING, RESTARTS, FAREWELL] {
            assert!(dropin.contains(&format!("{}/{name}", k3s_server_base::run_dir::HANDOVER)));
        }
    }
}
