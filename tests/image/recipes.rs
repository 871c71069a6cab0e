//! What the image and its recipes say, where they cannot be built: parsed, and held against what
//! the package and the design need.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// What the layer puts into the image besides the package.
const OVERLAY: &str = "rpi-image-gen/layer/k3s-server.rootfs-overlay";

fn image(below: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("image").join(below)
}

fn read(below: &str) -> String {
    fs::read_to_string(image(below)).unwrap_or_else(|error| panic!("image/{below}: {error}"))
}

fn files(dir: &Path, out: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() { files(&path, out) } else { out.push(path) }
    }
    out.sort();
}

/// The fields between METABEGIN and METAEND, continued lines joined.
fn metadata(layer: &str) -> BTreeMap<String, String> {
    let (_, rest) = layer.split_once("# METABEGIN\n").expect("METABEGIN");
    let (header, _) = rest.split_once("# METAEND\n").expect("METAEND");
    let mut fields: BTreeMap<String, String> = BTreeMap::new();
    let mut last = String::new();
    for line in header.lines() {
        let line = line.strip_prefix('#').expect("a comment");
        if let Some(more) = line.strip_prefix("  ") {
            *fields.get_mut(&last).expect("something to continue") += more;
        } else if let Some((name, value)) = line.trim().split_once(": ") {
            assert!(name.starts_with("X-Env-"), "{line}");
            name.clone_into(&mut last);
            assert!(fields.insert(name.to_owned(), value.to_owned()).is_none(), "{name} twice");
        } else {
            assert_eq!(line.trim(), "", "not a field");
        }
    }
    fields
}

#[test]
fn layer_of_rpi_image_gen_is_well_formed() {
    let text = read("rpi-image-gen/layer/k3s-server.yaml");
    let fields = metadata(&text);
    assert_eq!(fields["X-Env-Layer-Name"], "k3s-server");
    let version: Vec<u32> =
        fields["X-Env-Layer-Version"].split('.').map(|part| part.parse().unwrap()).collect();
    assert_eq!(version.len(), 3);
    // Every variable that a hook asks for is declared under the prefix.
    let prefix = &fields["X-Env-VarPrefix"];
    let asked = text.matches(&format!("{prefix}_")).count();
    assert_eq!(asked, text.matches(&format!("{prefix}_enable")).count());
    for suffix in ["", "-Desc", "-Valid", "-Set"] {
        assert!(fields.contains_key(&format!("X-Env-Var-enable{suffix}")), "{suffix}");
    }
    let yaml: serde_json::Value = parse(&text);
    let hooks = yaml["mmdebstrap"]["customize-hooks"].as_array().expect("hooks");
    assert!(hooks.iter().all(serde_json::Value::is_string), "{hooks:#?}");
    assert!(yaml["mmdebstrap"]["packages"].as_array().is_some_and(|list| !list.is_empty()));
    // A layer must not ship what would overwrite an operator's edits at every boot.
    let mut shipped = Vec::new();
    files(&image(OVERLAY), &mut shipped);
    assert!(
        shipped.iter().all(|path| !path.to_string_lossy().contains("overlay/etc/k3s")),
        "{shipped:?}"
    );
}

/// rpi-image-gen takes a layer's files from `NAME.rootfs-overlay` beside `NAME.yaml`, and passes
/// over a folder of any other name without a word: then data and configuration stay in the slot
/// that an update leaves behind.
#[test]
fn files_of_a_layer_are_where_rpi_image_gen_looks_for_them() {
    let layers = image("rpi-image-gen/layer");
    let mut folders = 0;
    for entry in fs::read_dir(&layers).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            let name = path.file_name().unwrap().to_str().unwrap();
            let layer = name.strip_suffix(".rootfs-overlay").unwrap_or_else(|| panic!("{name}"));
            assert!(layers.join(format!("{layer}.yaml")).is_file(), "{name} belongs to no layer");
            folders += 1;
        }
    }
    assert_eq!(folders, 1);
}

#[test]
fn data_and_configuration_are_declared_to_stay_across_slots() {
    let shared = read(&format!("{OVERLAY}/etc/rpi-image-gen/slot-shared.d/k3s-server.conf"));
    let settings: Vec<&str> = shared.lines().filter(|line| !line.starts_with('#')).collect();
    assert_eq!(settings, ["Version=1", "Path=/var/lib/k3s-server", "Path=/etc/k3s"]);
    let dropin =
        read(&format!("{OVERLAY}/usr/lib/systemd/system/k3s-server.service.d/10-slots.conf"));
    for path in settings[1..].iter().filter_map(|line| line.strip_prefix("Path=")) {
        assert!(dropin.contains(&format!("AssertPathIsMountPoint={path}\n")), "{path}");
        // An image must hold the mount point.
        assert!(
            read("rpi-image-gen/layer/k3s-server.yaml").contains(&format!("$1{path}\n")),
            "{path}"
        );
    }
}

#[test]
fn configuration_of_rpi_image_gen_names_our_layer() {
    let config = parse(&read("rpi-image-gen/config/k3s-server.yaml"));
    let layers = config["layer"].as_object().expect("layers");
    assert!(layers.values().any(|name| name == "k3s-server"), "{layers:?}");
}

fn parse(text: &str) -> serde_json::Value {
    // Of several documents the last one counts, as there.
    let body = text.rsplit("\n---\n").next().unwrap();
    serde_yaml::from_str(body).unwrap_or_else(|error| panic!("{error}: {body}"))
}

/// The card may be edited on any system.
#[test]
fn files_for_the_boot_partition_have_no_marks_of_one_system() {
    for file in ["boot/k3s-server.yaml.head", "boot/README.txt"] {
        assert!(read(file).is_ascii() && !read(file).contains('\r'), "{file}");
    }
}

#[test]
fn shell_scripts_of_image_and_packaging_are_well_formed() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut all = Vec::new();
    for dir in ["image", "packaging", ".ci"] {
        files(&root.join(dir), &mut all);
    }
    all.extend(
        ["tests/servers/system/boot", "tests/servers/system/tree"].map(|name| root.join(name)),
    );
    let is_script = |path: &PathBuf| {
        let text = fs::read(path).unwrap_or_default();
        text.starts_with(b"#!/bin/sh") || path.extension().is_some_and(|end| end == "sh")
    };
    let scripts: Vec<_> = all.into_iter().filter(is_script).collect();
    assert!(scripts.len() > 12, "{scripts:?}");
    for script in scripts {
        let output = Command::new("sh").arg("-n").arg(&script).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
}

#[test]
fn units_of_the_board_are_understood_by_systemd() {
    let dir = tempfile::tempdir().unwrap();
    let units = crate::files::project("packaging/board/files/usr/lib/systemd/system");
    let mut names = Vec::new();
    for entry in fs::read_dir(units).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            continue;
        }
        let text = fs::read_to_string(&path).unwrap();
        let text: String = text
            .lines()
            .map(|line| {
                if let Some((key @ ("ExecStart" | "ExecStartPre"), _)) = line.split_once('=') {
                    format!("{key}=/bin/true\n")
                } else {
                    format!("{line}\n")
                }
            })
            .collect();
        let copy = dir.path().join(path.file_name().unwrap());
        fs::write(&copy, text).unwrap();
        names.push(copy);
    }
    let output = Command::new("systemd-analyze").args(["verify", "--man=no"]).args(&names).output().expect("this test needs systemd-analyze: run .ci/setup");
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    let ours: Vec<&str> = said.lines().filter(|line| line.contains("k3s-server-")).collect();
    assert!(ours.is_empty(), "{ours:#?}");
}
