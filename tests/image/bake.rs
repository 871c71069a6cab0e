//! The image build: the files that it adds, the vendor's files that it keeps, the base images that
//! it rejects, and the manifest for Raspberry Pi Imager.

use std::fs;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

use crate::files::{attempt, must, project};
use crate::support::require;

/// Returns a command that runs a shell line in a directory, with the repository as `$PROJECT`.
fn shell(dir: &Path, line: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-ec", line]).current_dir(dir);
    command.env("PROJECT", project("")).env("MTOOLS_SKIP_CHECK", "1");
    command
}

/// Returns a directory with the output of tests/image/small-base.
fn small_base() -> TempDir {
    require::root();
    let tools = "command -v mcopy && command -v sfdisk && [ -e target/trees/host.complete ]";
    let has_tools = attempt(&mut shell(&project(""), tools)).0;
    assert!(has_tools, "this test needs mtools, fdisk and target/trees/host: run .ci/setup");
    let dir = TempDir::with_prefix_in("bake-", project("target")).unwrap();
    let mut command = Command::new(project("tests/image/small-base"));
    must(command.arg(project("target/trees/host")).arg(dir.path()));
    dir
}

/// Copies the base image to `card`, applies the shell line `change`, and bakes the result.
fn bake(dir: &Path, change: &str, package: &str) -> (bool, String) {
    let line = format!(
        "cp --sparse=always base.img card; {change}
         K3S=/bin/true K3S_IMAGES=$PWD/board.deb \"$PROJECT/image/bake\" \"$PWD/card\" \
             $(dpkg --print-architecture) \"$PWD/{package}.deb\" \"$PWD/board.deb\""
    );
    attempt(&mut shell(dir, &line))
}

#[test]
fn as_root_bake_adds_our_parts_keeps_the_boot_chain_and_refuses_a_base_that_breaks_a_fact() {
    let dir = small_base();
    let dir = dir.path();
    let (done, output) = bake(dir, "", "server");
    assert!(done, "{output}");
    let boot =
        |image: &str, file: &str| must(&mut shell(dir, &format!("mtype -i {image}@@8M ::{file}")));
    let root = |request: &str| {
        must(&mut shell(dir, &format!("debugfs -R '{request}' card?offset=50331648")))
    };
    assert_eq!(
        boot("card", "cmdline.txt"),
        boot("base.img", "cmdline.txt").replace('\n', " cgroup_enable=memory\n")
    );
    assert!(boot("card", "k3s-server.yaml").contains("#cluster-servers: ["));
    must(&mut shell(dir, "cmp -n 462 base.img card; grep -q /kernel8.img card.boot-chain.txt"));
    assert!(root("cat /etc/fstab").contains("commit=60"));
    assert!(root("stat /etc/systemd/system/userconfig.service").contains("/dev/null"));
    assert!(root("ls /usr/local/bin").contains("kubectl"));
    let archive = root("stat /var/lib/rancher/k3s/agent/images/board.deb");
    let has_whole_seconds = |line: &str| line.contains("mtime: ") && line.contains(":00000000 ");
    assert!(archive.lines().any(has_whole_seconds), "{archive}");

    let (done, output) = bake(dir, "", "intruder");
    let is_in_the_diff = |line: &str| line.starts_with("> ") && line.contains("modules");
    assert!(!done && output.lines().any(is_in_the_diff), "{output}");

    let cmdline = |edit: &str| {
        format!(
            "mtype -i card@@8M ::cmdline.txt | sed '{edit}' >line; mcopy -o -i card@@8M line ::cmdline.txt"
        )
    };
    for (change, fact) in [
        ("echo text >card".to_owned(), "an MBR"),
        ("truncate -s 100M card".to_owned(), "as long as its partitions"),
        (cmdline("s/ resize//"), "has `resize`"),
        (cmdline("s/$/ rw/"), "lacks `rw`"),
        (cmdline("s|PARTUUID=[^ ]*|/dev/mmcblk0p2|"), "by PARTUUID"),
        ("debugfs -w -R 'rm /etc/machine-id' card?offset=50331648".to_owned(), "machine id"),
    ] {
        let (done, output) = bake(dir, &change, "server");
        assert!(
            !done && output.contains("not so: ") && output.contains(fact),
            "{change}: {output}"
        );
    }
}

#[test]
fn manifest_gives_imager_the_sizes_and_checksums_and_the_way_to_customise() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("card.img"), "abc").unwrap();
    fs::write(dir.path().join("card.img.zst"), "").unwrap();
    let manifest = |url: &str| {
        attempt(Command::new(project("image/manifest")).arg(dir.path().join("card.img")).arg(url))
    };
    let list: serde_json::Value =
        serde_json::from_str(&manifest("https://files.invalid/v1/").1).unwrap();
    let entry = &list["os_list"][0];
    assert_eq!(entry["url"], "https://files.invalid/v1/card.img.zst");
    assert_eq!(entry["init_format"], "cloudinit-rpi");
    assert_eq!((&entry["extract_size"], &entry["image_download_size"]), (&3.into(), &0.into()));
    assert_eq!(
        entry["extract_sha256"],
        "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
    );
    for board in list["imager"]["devices"].as_array().unwrap() {
        assert!(entry["devices"].as_array().unwrap().contains(&board["tags"][0]), "{board}");
    }
    for wrong in ["files.invalid", "https://a\"b"] {
        let (done, output) = manifest(wrong);
        assert!(!done && output.contains(wrong), "{output}");
    }
}
