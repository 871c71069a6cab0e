//! The I/O settings of the SD card that holds the datastore: which device gets them, and how they
//! are reverted. `/sys` is an ordinary directory, and `findmnt` and `mount` are fakes.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};

use crate::files::Board;

const CONFIG: &str = "etc/k3s/config.yaml";
const STOCK: &str = "none 512 64 10000";
const MADE: &str = "mq-deadline 128 512 600000";

/// Creates a board with these devices, each with one partition. `/` is on the first device, and
/// `/usr` on the last.
fn board(devices: &[&str]) -> Board {
    let board = Board::new();
    board.put(CONFIG, "");
    for dir in ["run", "sys/class/block"] {
        fs::create_dir_all(board.path(dir)).unwrap();
    }
    for device in devices {
        let put = |name, text| board.put(&format!("sys/devices/{device}/{name}"), text);
        put("queue/scheduler", "[none] mq-deadline kyber\n");
        put("queue/max_sectors_kb", "512\n");
        put("queue/nr_requests", "64\n");
        put("queue/iosched/prio_aging_expire", "10000\n");
        put("part/partition", "2\n");
        let link = board.path(&format!("sys/class/block/{device}p2"));
        symlink(format!("../../devices/{device}/part"), link).unwrap();
    }
    let (first, last) = (devices[0], devices[devices.len() - 1]);
    let findmnt = format!(
        r#"case $6 in /usr*) device={last} point=/usr ;; *) device={first} point=/ ;; esac
        case $4 in SOURCE) echo /dev/${{device}}p2 ;; TARGET) echo $point ;;
        OPTIONS) grep -s " $point$" "$BOARD_ROOT/mounts" | tail -n 1 | cut -d " " -f 1 ;; esac"#
    );
    for (name, text) in [("findmnt", &*findmnt), ("mount", r#"echo $4 $5 >>"$BOARD_ROOT/mounts""#)]
    {
        board.put(&format!("bin/{name}"), &format!("#!/bin/sh\n{text}\n"));
        let mode = fs::Permissions::from_mode(0o755);
        fs::set_permissions(board.path(&format!("bin/{name}")), mode).unwrap();
    }
    board
}

fn queue(board: &Board, device: &str) -> String {
    let read = |name| board.read(&format!("sys/devices/{device}/queue/{name}"));
    let values =
        ["scheduler", "max_sectors_kb", "nr_requests", "iosched/prio_aging_expire"].map(read);
    values.map(|text| text.split([']', '\n']).next().unwrap().replace('[', "")).join(" ")
}

#[test]
fn card_gets_its_settings_once_and_loses_them_again() {
    let board = board(&["mmcblk0"]);
    board.run("card", &["apply"]);
    board.run("card", &["apply"]);
    assert_eq!(queue(&board, "mmcblk0"), MADE);
    assert_eq!(board.read("mounts"), "remount,lazytime /\n");

    board.run("card", &["revert"]);
    board.run("card", &["revert"]);
    assert_eq!(queue(&board, "mmcblk0"), STOCK);
    assert_eq!(board.read("mounts"), "remount,lazytime /\nremount,nolazytime /\n");
}

#[test]
fn drives_and_workers_are_spared() {
    for (device, is_removable, config, expected) in [
        ("nvme0n1", "0", "", STOCK),
        ("sda", "0", "", STOCK),
        ("sda", "1", "", MADE),
        ("sda", "0", "storage-medium: sd\n", MADE),
        ("mmcblk0", "0", "storage-medium: ssd\n", STOCK),
        ("mmcblk0", "0", "agent: true\n", STOCK),
    ] {
        let board = board(&[device]);
        board.put(&format!("sys/devices/{device}/removable"), is_removable);
        board.put(CONFIG, config);
        board.run("card", &["apply"]);
        assert_eq!(queue(&board, device), expected, "{device} {is_removable} {config}");
        assert_eq!(board.read("mounts").is_empty(), expected == STOCK);
    }
}

#[test]
fn settings_follow_the_datastore_to_another_device() {
    for (other, expected) in [("nvme0n1", STOCK), ("mmcblk1", MADE)] {
        let board = board(&["mmcblk0", other]);
        board.run("card", &["apply"]);
        board.put(CONFIG, "db-dir: /usr/not/made/yet\n");
        board.run("card", &["apply"]);
        assert_eq!([queue(&board, "mmcblk0"), queue(&board, other)], [STOCK, expected]);
    }
}

#[test]
fn card_below_an_encryption_is_found() {
    let board = board(&["dm-0", "mmcblk0"]);
    fs::create_dir(board.path("sys/devices/dm-0/slaves")).unwrap();
    symlink("../../mmcblk0/part", board.path("sys/devices/dm-0/slaves/mmcblk0p2")).unwrap();
    board.run("card", &["apply"]);
    assert_eq!([queue(&board, "dm-0"), queue(&board, "mmcblk0")], [STOCK, MADE]);
}

#[test]
fn operator_settings_survive_the_removal() {
    let board = board(&["mmcblk0"]);
    board.put("sys/devices/mmcblk0/queue/max_sectors_kb", "64\n");
    board.put("mounts", "rw,lazytime /\n");
    board.run("card", &["apply"]);
    assert_eq!(queue(&board, "mmcblk0"), "mq-deadline 64 512 600000");
    board.run("card", &["revert"]);
    assert_eq!(queue(&board, "mmcblk0"), "none 64 64 10000");
    assert_eq!(board.read("mounts"), "rw,lazytime /\n");
}

#[test]
fn queue_length_follows_the_depth_of_the_device() {
    for (device, file, value, requests) in [
        ("mmcblk0", "device/cmdq_en", "0", "128 512"),
        ("mmcblk0", "device/cmdq_en", "1", "96 4"),
        ("sda", "device/queue_depth", "1", "128 512"),
        ("sda", "device/queue_depth", "30", "96 4"),
    ] {
        let board = board(&[device]);
        board.put(CONFIG, "storage-medium: sd\n");
        board.put(&format!("sys/devices/{device}/mq/0/nr_tags"), "32\n");
        board.put(&format!("sys/devices/{device}/{file}"), value);
        board.run("card", &["apply"]);
        assert_eq!(queue(&board, device), MADE.replace("128 512", requests), "{device} {value}");
    }
}

#[test]
fn write_back_throttling_is_turned_off_and_restored() {
    let (board, file) = (board(&["mmcblk0"]), "sys/devices/mmcblk0/queue/wbt_lat_usec");
    board.put(file, "2000\n");
    board.run("card", &["apply"]);
    assert_eq!(board.read(file), "0\n");
    board.run("card", &["revert"]);
    assert_eq!(board.read(file), "2000\n");
}
