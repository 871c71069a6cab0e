//! A package whose updates each board gets from a directory of its own.

use crate::home::BOARDS;
use crate::scene::Scene;
use crate::system::host::Host;

pub const PACKAGE: &str = "lab-runtime";
const REPOSITORY: &str = "/var/lib/local-repository";
const APT_SETTINGS: &str = "/etc/apt/apt.conf.d/90local-repository";

/// Returns the boards on which this version is installed, even if its script has failed.
pub fn boards_with(scene: &Scene<'_>, version: u32) -> Vec<usize> {
    let installed = |at| scene.host(at).run(&["dpkg-query", "-Wf", "${Version}", PACKAGE]);
    (0..BOARDS.len()).filter(|at| installed(*at) == version.to_string()).collect()
}

/// Installs the package, and makes a directory on the board apt's only source.
pub fn install_first_version(host: &Host) {
    let list = format!("{REPOSITORY}/sources.list");
    host.write(&list, format!("deb [trusted=yes] copy:{REPOSITORY} ./\n"));
    host.write(
        APT_SETTINGS,
        format!("Dir::Etc::SourceList {list};\nDir::Etc::SourceParts /dev/null;\n"),
    );

    publish(host, 1, "");
    host.shell(&format!("dpkg --install {REPOSITORY}/1.deb"));
}

/// Offers a version with this installation script.
pub fn publish(host: &Host, version: u32, postinst: &str) {
    let control = format!(
        "Package: {PACKAGE}\nVersion: {version}\nArchitecture: all\n\
         Maintainer: a test <a@test.invalid>\nDescription: a test\n"
    );
    host.write(&format!("{REPOSITORY}/tree/DEBIAN/control"), &control);
    host.write(&format!("{REPOSITORY}/tree/DEBIAN/postinst"), format!("#!/bin/sh\n{postinst}\n"));

    let file = format!("{version}.deb");
    host.shell(&format!(
        "cd {REPOSITORY} && chmod -R 755 . && dpkg-deb --build tree {file} &&
         printf '{control}Filename: {file}\\nSize: %s\\nSHA256: %.64s\\n' \
             $(stat -c %s {file}) \"$(sha256sum {file})\" >Packages"
    ));
}

/// Removes the package and its source.
pub fn remove(host: &Host) {
    host.shell(&format!("dpkg --purge {PACKAGE}; rm -r {APT_SETTINGS} {REPOSITORY}"));
}

/// Completes an installation whose script has failed.
pub fn repair(host: &Host) {
    host.shell(&format!("rm /var/lib/dpkg/info/{PACKAGE}.postinst; dpkg --configure {PACKAGE}"));
}
