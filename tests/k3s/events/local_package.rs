//! A package whose updates each board gets from a directory of its own, and the operator's part in
//! their rollouts.

use std::time::Duration;

use crate::apps;
use crate::home::{BOARDS, eventually, until};
use crate::scene::Scene;
use crate::support::fixes::{quoted, word_with};
use crate::support::wait::until_within;
use crate::system::host::Host;

pub const PACKAGE: &str = "lab-runtime";
const REPOSITORY: &str = "/var/lib/local-repository";
const APT_SETTINGS: &str = "/etc/apt/apt.conf.d/90local-repository";

/// The length of a window of `auto-upgrade`.
pub const ROLLOUT_TIMEOUT: Duration = Duration::from_hours(4);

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

/// Offers a version with this installation script, beside the earlier versions.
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
         printf '{control}Filename: {file}\\nSize: %s\\nSHA256: %.64s\\n\\n' \
             $(stat -c %s {file}) \"$(sha256sum {file})\" >{version}.entry &&
         cat *.entry >Packages"
    ));
}

/// Removes all versions but this one from the repository, as Raspberry Pi's archive does.
pub fn offer_only(host: &Host, version: u32) {
    host.shell(&format!("cd {REPOSITORY} && cp {version}.entry Packages"));
}

/// Runs the command of a printed fix that begins with `start`.
pub fn type_command(host: &Host, fix: &str, start: &str) {
    host.shell(&quoted(fix, start).replace("PACKAGE", PACKAGE));
}

/// Follows the printed fix of a stopped update from going back to the reboot, and returns the boards
/// that it has named.
pub fn go_back_and_hold(scene: &mut Scene<'_>, fix: &str) -> Vec<usize> {
    let reboot: Vec<_> = quoted(fix, "k3s-server reboot").split(' ').skip(1).collect();
    let named: Vec<_> = (0..BOARDS.len()).filter(|at| reboot.contains(&BOARDS[*at])).collect();

    for host in named.iter().map(|at| scene.host(*at)) {
        let history = host.run(&["cat", word_with(fix, "history.log")]);
        let (_, last_upgrade) = history.rsplit_once(&format!("Upgrade: {PACKAGE}:")).unwrap();
        let previous = last_upgrade.split(['(', ',']).nth(1).unwrap();

        let install = quoted(fix, "apt-get install PACKAGE").replace("PACKAGE", PACKAGE);
        let install = format!("echo y | {}", install.replace("VERSION", previous));
        let (status, output) = host.command(&["sh", "-c", &install]);
        if status != 0 {
            assert!(output.contains("was not found"), "{output}");
            install_repacked(scene, fix, host);
        }
    }
    scene.lab.hosts.iter().for_each(|host| type_command(host, fix, "apt-mark hold"));

    scene.run(&[&reboot[..], &["--no-wait"]].concat());
    assert_eq!(boot_until_rollout_ends(scene, "done"), named);
    named
}

/// Gives a board the package of the board that the fix names.
fn install_repacked(scene: &Scene<'_>, fix: &str, harmed: &Host) {
    let is_source = |at: &usize| fix.contains(&format!("`dpkg-repack PACKAGE` on {}", BOARDS[*at]));
    let source = scene.host((0..BOARDS.len()).find(is_source).unwrap());
    type_command(source, fix, "apt-get install dpkg-repack");

    let repack = quoted(fix, "dpkg-repack").replace("PACKAGE", PACKAGE);
    let file = source.shell(&format!("cd $(mktemp -d) && {repack} >log 2>&1 && base64 *.deb"));
    harmed.write("/root/previous.base64", file);

    let install = quoted(fix, "apt-get install ./FILE").replace("FILE", "previous.deb");
    harmed.shell(&format!(
        "cd /root && base64 -d previous.base64 >previous.deb && echo y | {install}"
    ));
}

/// Works like [`boot_until_rollout_ends`], and also waits until no node is cordoned.
pub fn follow_rollout(scene: &mut Scene<'_>, expected: &str) -> Vec<usize> {
    let rebooted = boot_until_rollout_ends(scene, expected);
    until("no node is cordoned", || !BOARDS.iter().any(|it| apps::is_cordoned(&scene.api, it)));
    rebooted
}

/// Boots each board that shuts down until the rollout ends as expected. Returns those boards.
fn boot_until_rollout_ends(scene: &mut Scene<'_>, expected: &str) -> Vec<usize> {
    let mut rebooted = Vec::new();
    until_within(ROLLOUT_TIMEOUT, "the rollout ends", || {
        for at in 0..BOARDS.len() {
            if scene.host(at).command(&["true"]).0 != 0 {
                scene.wait_for_shutdown(at);
                scene.power_on(at);
                rebooted.push(at);
            }
        }
        ["done", "stopped", "cancelled"].contains(&&*rollout_state(scene))
    });

    assert_eq!(rollout_state(scene), expected, "{}", scene.rollout_status());
    rebooted.sort_unstable();
    rebooted
}

pub fn rollout_state(scene: &Scene<'_>) -> String {
    scene.rollout_status()["rollout"]["state"].as_str().unwrap_or_default().to_owned()
}

/// Returns the sentence and the fix of the condition of a stopped rollout.
pub fn printed_stop(scene: &mut Scene<'_>) -> (String, String) {
    let stop = eventually("the stop is shown", || {
        let conditions = scene.conditions();
        conditions.iter().find(|it| it["id"] == "rollout-stopped").cloned().ok_or(conditions)
    });
    let (sentence, fix) = (stop["sentence"].as_str().unwrap(), stop["remedy"].as_str().unwrap());
    println!("{sentence}\n{fix}");
    (sentence.to_owned(), fix.to_owned())
}

/// Removes the package and its source.
pub fn remove(host: &Host) {
    host.shell(&format!("dpkg --purge {PACKAGE}; rm -r {APT_SETTINGS} {REPOSITORY}"));
}

/// Completes an installation whose script has failed.
pub fn repair(host: &Host) {
    host.shell(&format!("rm /var/lib/dpkg/info/{PACKAGE}.postinst; dpkg --configure {PACKAGE}"));
}
