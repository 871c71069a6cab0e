//! Compares the files on a host with the list in docs/internals/files.md.

use crate::support::fixes::code_spans;
use crate::system::host::Host;

const MAP: &str = include_str!("../../../docs/internals/files.md");

/// The places outside the data directory in which files outlast a reboot, as shell patterns.
const LASTING: &str = "/etc/k3s /var/lib/k3s-server-* /usr/local/lib/k3s-server";

/// Returns the paths in the tables whose heading is a directory, as patterns for `find`.
fn listed_paths() -> Vec<String> {
    let mut paths = Vec::new();
    let mut directory = None;
    for line in MAP.lines() {
        if line.starts_with('#') {
            directory = code_spans(line).pop();
        } else if let Some(directory) = directory
            && let Some(first_cell) = line.split('|').nth(1)
        {
            paths.extend(code_spans(first_cell).iter().map(|name| format!("{directory}/{name}")));
        }
    }
    paths
}

/// Returns the files in these places that meet the conditions. A place may be absent.
fn find(host: &Host, places: &str, conditions: &str) -> String {
    host.shell(&format!("find {places} ! -type d {conditions} 2>/dev/null || true"))
}

/// Fails if the host has a file that the map lacks.
pub fn assert_all_listed(host: &Host) {
    const CONTROL: &str = "/run/k3s-server-unlisted";
    let mut conditions = "! -name '*.new' ! -name '*.damaged'".to_owned();
    for path in listed_paths() {
        conditions += &format!(" ! -path '{path}'");
    }

    // The control file shows that the search works.
    host.write(CONTROL, "");
    let unlisted = find(host, &format!("{LASTING} /run/k3s-server*"), &conditions);
    assert_eq!(unlisted.trim(), CONTROL, "docs/internals/files.md lacks files of {}", host.name());
}

/// Fails if a purge with this output has left a file, and has named neither it nor its directory.
pub fn assert_deleted_or_named(host: &Host, output: &str) {
    let kept = output.split("kept ").skip(1).filter_map(|rest| rest.split([',', '\n']).next());
    let kept: Vec<_> = kept.collect();
    for file in find(host, LASTING, "").lines() {
        assert!(kept.iter().any(|path| file.starts_with(path)), "{file} is left:\n{output}");
    }
}
