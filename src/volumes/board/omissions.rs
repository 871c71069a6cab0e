//! Tells the expected errors of a restore from its failures.
//!
//! The agent may create neither devices nor most `security.` attributes, and restic counts each as
//! an error. Their number grows with the volume, so they cannot be excluded on a command line.
//! Linux lets any process create the device 0:0, a whiteout of overlayfs, so those are restored.

use std::fs;
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;

/// Returns whether a line ends an error of restic with the cause `EPERM`. An error has several
/// lines if its path has.
pub(super) fn is_denied(line: &str) -> bool {
    line.ends_with(": operation not permitted")
}

/// The errors that one run of `restic restore` has printed.
#[derive(Default)]
pub(super) struct RestoreErrors {
    /// The total that restic has printed at its end.
    total: Option<u64>,
    denied: u64,
    /// The part of `denied` that is about attributes. restic before 0.18 cannot skip those.
    attributes: u64,
}

impl RestoreErrors {
    /// Counts a line of restic's error output.
    pub(super) fn add(&mut self, line: &str) {
        if let Some(total) = line.strip_circumfix("Fatal: There were ", " errors") {
            self.total = total.parse().ok();
        }

        if is_denied(line) {
            self.denied += 1;
            let attribute = line.rsplit_once(" security.").map(|(_, name)| name);
            if attribute.is_some_and(|name| !name.starts_with("capability")) {
                self.attributes += 1;
            }
        }
    }

    /// Returns whether restic has finished, and the attributes and so many omitted devices account
    /// for all of its errors.
    pub(super) fn are_expected(&self, omitted_devices: u64) -> bool {
        self.total
            .is_some_and(|total| total <= self.denied && total <= self.attributes + omitted_devices)
    }
}

/// Returns the number of devices below a directory. It follows no symbolic link.
pub(super) fn count_devices(top: &Path) -> u64 {
    let mut count = 0;
    let mut unread = vec![top.to_owned()];
    while let Some(directory) = unread.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            match entry.file_type() {
                Ok(kind) if kind.is_dir() => unread.push(entry.path()),
                Ok(kind) if kind.is_char_device() || kind.is_block_device() => count += 1,
                Ok(_) | Err(_) => {}
            }
        }
    }
    count
}

/// Returns whether a line of `cp` in the C locale reports a device that it may not create. `cp`
/// quotes a line break in a name.
pub(super) fn is_uncopied_device(line: &str) -> bool {
    line.starts_with("cp: cannot create special file ")
        && line.ends_with(": Operation not permitted")
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEVICE: &str = "ignoring error for /volume/null: operation not permitted";
    const ATTRIBUTE: &str = "ignoring error for /volume/a\nb: xattr.LSet /target/volume/a\nb \
                             security.NTACL: operation not permitted";
    const CAPABILITY: &str = "ignoring error for /volume/a: xattr.LSet /target/volume/a \
                              security.capability: operation not permitted";
    const FULL: &str =
        "ignoring error for /volume/a: write /target/volume/a: no space left on device";
    const TWO_ERRORS: &str = "Fatal: There were 2 errors";

    #[test]
    fn only_omitted_devices_and_refused_attributes_are_expected() {
        for (lines, omitted_devices, expected) in [
            ([DEVICE, DEVICE, TWO_ERRORS], 2, true),
            ([DEVICE, ATTRIBUTE, TWO_ERRORS], 1, true),
            ([DEVICE, DEVICE, TWO_ERRORS], 1, false),
            ([DEVICE, CAPABILITY, TWO_ERRORS], 1, false),
            ([DEVICE, FULL, TWO_ERRORS], 2, false),
            ([DEVICE, DEVICE, "signal interrupt received, cleaning up"], 2, false),
        ] {
            let mut errors = RestoreErrors::default();
            lines.iter().flat_map(|text| text.lines()).for_each(|line| errors.add(line));

            assert_eq!(errors.are_expected(omitted_devices), expected, "{lines:?}");
        }
    }
}
