//! Finds the reason that K3s has logged for its last exit.

use std::process::Command;

use k3s_server_host::systemctl::{K3S, K3S_AGENT};
use k3s_server_k3s::shared_settings::shared_values;
use k3s_server_settings::config::{MergedSettings, REDACTED};

/// The length limit of a reason, which shares one line with the rest of the failure.
const CHARACTERS_MAX: usize = 180;

/// The length below which a secret is not searched for, because it would match ordinary words.
const SECRET_BYTES_MIN: usize = 4;

/// Returns the values in a board's files that must not be shown. K3s may quote an argument's value
/// without its name.
pub(super) fn secrets(files: &MergedSettings) -> Vec<String> {
    let mut secrets = Vec::new();
    for (key, items) in files.set() {
        for text in items.iter().map(|item| &item.text) {
            if shared_values::shown(key, std::slice::from_ref(text)).contains(REDACTED) {
                secrets.push(text.clone());
                secrets.extend(text.split([',', '=']).skip(1).map(str::to_owned));
            }
        }
    }
    secrets
}

/// Returns K3s' last fatal error since a time in Unix seconds, without any of the `secrets`.
pub(super) fn since(seconds: u64, secrets: &[String]) -> Option<String> {
    let mut journalctl = Command::new("journalctl");
    journalctl.args(["--boot", "--lines=2000", "--output=cat", "-u", K3S, "-u", K3S_AGENT]);
    let output = journalctl.arg(format!("--since=@{seconds}")).output().ok()?;

    in_log(&String::from_utf8_lossy(&output.stdout), secrets)
}

fn in_log(log: &str, secrets: &[String]) -> Option<String> {
    let mut reason = log.lines().rev().find_map(fatal_message)?.to_owned();
    for secret in secrets.iter().filter(|secret| secret.len() >= SECRET_BYTES_MIN) {
        reason = reason.replace(secret, REDACTED);
    }

    // K3s quotes the message up to twice.
    Some(reason.chars().filter(|it| *it != '\\').take(CHARACTERS_MAX).collect())
}

/// Returns the message of a line with which K3s or one of Kubernetes' components gives up.
fn fatal_message(line: &str) -> Option<&str> {
    const MARKERS: [&str; 2] =
        ["level=fatal msg=\"", "level=error msg=\"Shutdown request received: "];

    match MARKERS.iter().find_map(|marker| line.split_once(marker)) {
        Some((_, message)) => message.strip_suffix('"'),
        None => line.strip_prefix("Error: "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reason_is_the_last_fatal_message_without_secrets() {
        let reason = |log: &str| in_log(log, &["hunter2".to_owned()]);
        let earlier = "Error: unknown flag: --x\n";
        let fatal = r#"time="1" level=fatal msg="invalid key \"hunter2\"""#;
        let shutdown =
            r#"time="1" level=error msg="Shutdown request received: \"kubelet exited\"""#;
        let harmless = r#"time="1" level=error msg="Failed to connect to proxy""#;

        assert_eq!(reason(earlier).unwrap(), "unknown flag: --x");
        assert_eq!(
            reason(&format!("{earlier}{fatal}\n{harmless}")).unwrap(),
            "invalid key \"********\""
        );
        assert_eq!(reason(shutdown).unwrap(), "\"kubelet exited\"");
        assert_eq!(reason(harmless), None);
    }
}
