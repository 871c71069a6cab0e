//! The configuration file on the boot partition. A valid file is adopted. An invalid one is
//! rejected with line numbers, and the previous configuration stays.

use std::fs;
use std::path::Path;
use std::process::Command;

use expect_test::expect_file;
use k3s_server_cluster::token::Token;
use k3s_server_settings::config::TOKEN_PLACEHOLDER;

use crate::files::{Board, must, project, script};
use crate::support::require;

impl Board {
    /// Writes the file on the boot partition, as an operator does on a PC.
    fn write(&self, text: &str) {
        self.put("boot/firmware/k3s-server.yaml", text);
    }

    /// Runs the script as at a boot, and returns what it logs.
    fn start(&self) -> String {
        self.run("adopt", &[])
    }

    fn config(&self) -> String {
        self.read("etc/k3s/config.yaml")
    }

    fn status(&self) -> String {
        self.read("boot/firmware/k3s-server.status.txt")
    }

    /// Returns the status without the indented output of `check`, which has its own tests.
    fn status_without_problems(&self) -> String {
        self.status().split_inclusive('\n').filter(|line| !line.starts_with(' ')).collect()
    }
}

/// Returns the status file after a valid configuration. Its wording is in a golden file.
pub fn adopted() -> String {
    expect_file!["../golden/boot-status-adopted.txt"].data()
}

#[test]
fn valid_file_is_adopted_with_its_host_name() {
    let board = Board::new();
    board.write("cluster-init: true\nnode-name: pi-1   # the first\n");
    let output = board.start();
    assert_eq!(board.config(), "cluster-init: true\nnode-name: pi-1   # the first\n");
    expect_file!["../golden/boot-status-adopted.txt"].assert_eq(&board.status());
    assert!(output.contains(&board.status()) && output.contains("pi-1"), "{output}");
    assert_eq!(board.read("etc/hostname"), "pi-1\n");
    assert!(board.read("etc/hosts").contains("127.0.1.1 pi-1"));
    let mode = std::os::unix::fs::PermissionsExt::mode(
        &fs::metadata(board.path("etc/k3s/config.yaml")).unwrap().permissions(),
    );
    assert_eq!(mode & 0o777, 0o640, "it may hold the token");
}

/// The check verifies that the data's owner can read the configuration, although the file is still
/// in a temporary location.
#[test]
fn as_root_changed_file_is_adopted_on_a_board_that_has_data() {
    require::root();
    let board = Board::new();
    let data = board.path("data");
    let first = format!("cluster-init: true\ndb-dir: {}\n", data.display());
    board.write(&first);
    board.start();
    fs::create_dir(&data).unwrap();
    let owner = Command::new("chown").arg("nobody:nogroup").arg(&data).status().unwrap();
    assert!(owner.success());

    board.write(&format!("{first}node-name: pi-7\n"));
    let output = board.start();

    assert!(output.contains(&adopted()), "{output}");
    assert!(board.config().contains("pi-7"));
}

#[test]
fn byte_order_mark_and_carriage_returns_are_no_mistake() {
    let board = Board::new();
    board.write("\u{feff}cluster-init: true\r\nnode-name: pi-1\r\n");
    board.start();
    assert_eq!(board.config(), "cluster-init: true\nnode-name: pi-1\n");
    assert_eq!(board.read("etc/hostname"), "pi-1\n");
}

#[test]
fn name_is_found_in_an_indented_file_and_in_utf_16() {
    let text = "\u{feff}  cluster-init: true\r\n  node-name: pi-1\r\n";
    for bytes in [text.into(), text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()] {
        let board = Board::new();
        fs::write(board.path("boot/firmware/k3s-server.yaml"), bytes).unwrap();
        board.start();
        assert_eq!(board.read("etc/hostname"), "pi-1\n");
    }
}

#[test]
fn name_that_was_carried_over_from_k3s_renames_no_host() {
    let board = Board::new();
    board.put("etc/hostname", "garden\n");
    board.put("etc/k3s/config.yaml.d/00-from-k3s.yaml", "node-name: master\n");
    board.start();
    assert_eq!(board.read("etc/hostname"), "garden\n");
}

#[test]
fn wrong_file_is_refused_with_its_lines_and_the_last_good_one_stays() {
    let board = Board::new();
    board.write("cluster-init: true\nnode-name: pi-1\n");
    board.start();
    let good = board.config();
    for (wrong, line) in [
        (
            "cluster-init: true\r\nnode-name: pi-1\r\ncluster-cidr: 10.42.0.0/33\r\n",
            "k3s-server.yaml:3:",
        ),
        ("cluster-init: true\n\tnode-name: pi-1\n", "k3s-server.yaml:2:"),
        ("cluster-init: perhaps\n", "k3s-server.yaml:1:"),
    ] {
        board.write(wrong);
        let output = board.start();
        let status = board.status();
        assert_eq!(board.config(), good, "{wrong:?}");
        assert!(status.contains(line) && output.contains(&status), "{wrong:?}: {output}");
        expect_file!["../golden/boot-status-refused.txt"]
            .assert_eq(&board.status_without_problems());
        // The next boot reports the error again.
        assert!(board.start().contains(line), "{wrong:?}");
    }
    board.write("cluster-init: true\nnode-name: pi-2\n");
    board.start();
    assert!(board.config().contains("pi-2"));
    assert_eq!(board.status_without_problems(), adopted());
    assert_eq!(board.read("etc/hostname"), "pi-2\n");
}

#[test]
fn wrong_file_on_a_new_board_starts_nothing() {
    let board = Board::new();
    board.write("cluster-innit: true\nserver: \"not a url\"\n");
    let output = board.start();
    assert!(!board.path("etc/k3s/config.yaml").exists());
    assert!(output.contains("k3s-server.yaml:2:"), "{output}");
    expect_file!["../golden/boot-status-refused-first.txt"]
        .assert_eq(&board.status_without_problems());
}

#[test]
fn warnings_of_an_adopted_file_are_on_the_boot_partition() {
    let board = Board::new();
    board.write("cluster-init: true\nnode-name: pi-1\ndisabel: traefik\n");
    board.start();
    expect_file!["../golden/boot-status-warning.txt"].assert_eq(&board.status());
}

#[test]
fn file_as_it_is_flashed_starts_nothing_and_asks_for_settings() {
    let board = Board::new();
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let head = fs::read_to_string(root.join("image/boot/k3s-server.yaml.head")).unwrap();
    let rest = fs::read_to_string(root.join("config.example.yaml")).unwrap();
    board.write(&format!("{head}{rest}"));
    board.start();
    assert!(!board.path("etc/k3s/config.yaml").exists());
    expect_file!["../golden/boot-status-empty.txt"].assert_eq(&board.status());
    // The board still gets a host name, so that it can be found on the network.
    let name = board.read("etc/hostname");
    assert!(name.starts_with("k3s-") && name.trim().len() == "k3s-123456".len(), "{name:?}");
    board.start();
    assert_eq!(board.read("etc/hostname"), name, "the name stays");
}

#[test]
fn examples_in_the_flashed_file_are_right_once_their_marks_and_the_placeholder_are_replaced() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let head = fs::read_to_string(root.join("image/boot/k3s-server.yaml.head")).unwrap();
    let lines = head.lines().filter_map(|line| line.strip_prefix('#'));
    let all: String = lines
        .filter(|line| line.starts_with(|c: char| c.is_ascii_lowercase()))
        .map(|line| format!("{line}\n"))
        .collect();
    assert!(all.contains("cluster-servers: ") && all.contains("agent: true\n"), "{all}");
    let of_server = all.replace("agent: true\n", "");
    let of_worker = all.replace("node-name: pi-1", "node-name: pi-4");
    for settings in [of_server, of_worker] {
        let board = Board::new();
        board.write(&settings);
        assert!(board.start().contains("openssl rand") && board.config().is_empty());
        board.write(&settings.replace(TOKEN_PLACEHOLDER, "a-long-secret-text"));
        let output = board.start();
        assert!(output.contains(&adopted()), "{settings}\n{output}");
    }
}

#[test]
fn edit_keeps_the_boards_changes_and_the_previous_file_despite_a_power_cut() {
    let (first, changed) = ("node-name: pi-1\ndebug: false\n", "node-name: pi-1\ndebug: true\n");
    // The adoption renames five files.
    for cut in 1..=6 {
        let board = Board::new();
        board.write(first);
        board.start();
        board.put("etc/k3s/config.yaml", changed);

        board.write(&first.replace("pi-1", "pi-2"));
        let count = board.path("count").display().to_string();
        let stops =
            format!("#!/bin/sh\necho >>{count}\n[ $(wc -l <{count}) -ge {cut} ] || /bin/mv \"$@\"");
        board.put("bin/mv", &stops);
        must(Command::new("chmod").arg("+x").arg(board.path("bin/mv")));
        board.start();
        fs::remove_file(board.path("bin/mv")).unwrap();
        board.start();

        assert_eq!(board.config(), changed.replace("pi-1", "pi-2"), "{cut}");
        assert_eq!(board.read("etc/k3s/config.yaml.before-boot-file"), changed, "{cut}");
        let status = board.status();
        assert!(status.contains("debug") && !status.contains(&adopted()), "{cut}: {status}");
    }
}

#[test]
fn edit_replaces_a_configuration_with_errors() {
    let board = Board::new();
    board.write("node-name: pi-1\n");
    board.start();
    board.put("etc/k3s/config.yaml", "node-name: pi-1\ncluster-cidr: nonsense\n");
    board.write("node-name: pi-1 # again\n");
    assert!(board.start().contains("cluster-cidr"));
    assert_eq!(board.config(), "node-name: pi-1 # again\n");
}

#[test]
fn nothing_is_written_when_nothing_has_changed() {
    let board = Board::new();
    board.write("cluster-init: true\nnode-name: pi-1\n");
    let key = board.new_key("key");
    board.put("boot/firmware/authorized_keys", &key.replace('\n', "\r\n"));
    board.start();
    assert_eq!(board.read("root/.ssh/authorized_keys"), key);
    let files = [
        "etc/k3s/config.yaml",
        "etc/hostname",
        "root/.ssh/authorized_keys",
        "boot/firmware/k3s-server.status.txt",
    ];
    let inodes = || {
        files.map(|file| {
            std::os::unix::fs::MetadataExt::ino(&fs::metadata(board.path(file)).unwrap())
        })
    };
    let before = inodes();
    assert_eq!(board.start(), "");
    assert_eq!(inodes(), before);
}

#[test]
fn board_without_a_boot_partition_keeps_what_it_has() {
    let board = Board::new();
    board.write("cluster-init: true\nnode-name: pi-1\n");
    board.start();
    fs::remove_dir_all(board.path("boot/firmware")).unwrap();
    board.start();
    assert!(board.config().contains("pi-1"));
    assert_eq!(board.read("etc/hostname"), "pi-1\n");
}

#[test]
fn configuration_partition_of_raspberry_pis_own_image_tool_is_found() {
    let board = Board::new();
    fs::create_dir(board.path("bootfs")).unwrap();
    fs::write(board.path("bootfs/k3s-server.yaml"), "cluster-init: true\nnode-name: pi-9\n")
        .unwrap();
    board.start();
    assert!(board.config().contains("pi-9"));
    assert!(board.read("bootfs/k3s-server.status.txt").contains(&adopted()));
}

#[test]
fn name_comes_from_the_serial_number_if_none_was_given() {
    let board = Board::new();
    fs::write(board.path("proc/device-tree/serial-number"), "10000000abcdef12\0").unwrap();
    board.write("cluster-init: true\n");
    board.start();
    assert_eq!(board.read("etc/hostname"), "k3s-cdef12\n");
}

#[test]
fn name_that_every_new_card_has_is_replaced_and_the_owners_hosts_stay() {
    let board = Board::new();
    board.put("proc/device-tree/serial-number", "10000000abcdef12\0");
    board.put("etc/hostname", "raspberrypi\n");
    board.put("etc/hosts", "127.0.0.1\tlocalhost\n127.0.1.1\traspberrypi\n10.0.0.9 nas\n");
    board.start();
    assert_eq!(board.read("etc/hostname"), "k3s-cdef12\n");
    assert_eq!(
        board.read("etc/hosts"),
        "127.0.0.1\tlocalhost\n127.0.1.1 k3s-cdef12\n10.0.0.9 nas\n"
    );
}

#[test]
fn board_that_is_in_a_cluster_keeps_even_the_name_of_a_new_card() {
    for proof in ["var/lib/k3s-server/node.json", "etc/rancher/node/password"] {
        let board = Board::new();
        board.put("etc/hostname", "raspberrypi\n");
        board.put(proof, "");
        board.start();
        assert_eq!(board.read("etc/hostname"), "raspberrypi\n", "{proof}");
    }
}

#[test]
fn node_name_wins_over_the_name_from_imager_and_only_then() {
    let cloud = "etc/cloud/cloud.cfg.d/90-k3s-server-board.cfg";
    let board = Board::new();
    board.put("etc/cloud/cloud.cfg.d/README", "");
    board.write("cluster-init: true\nnode-name: \"pi-1\"\n");
    board.start();
    assert!(board.read(cloud).contains("preserve_hostname: true\n"));
    // cloud-init rewrites this file at every boot.
    board.put("etc/hosts", "127.0.1.1 typed typed\n");
    board.run("adopt", &["name"]);
    assert_eq!(board.read("etc/hosts"), "127.0.1.1 pi-1\n");

    board.write("cluster-init: true\n");
    board.start();
    assert!(!board.path(cloud).exists());
}

#[test]
fn node_name_of_a_drop_in_counts_and_one_that_is_no_host_name_does_not() {
    let board = Board::new();
    board.put("etc/k3s/config.yaml", "node-name: pi-1");
    board.put("etc/k3s/config.yaml.d/name.yaml", "node-name: 'pi-2' # moved\n");
    board.start();
    assert_eq!(board.read("etc/hostname"), "pi-2\n");
    board.put("etc/k3s/config.yaml.d/name.yaml", "node-name: --file /x\n");
    assert!(board.start().contains("`--file /x`"));
    assert_eq!(board.read("etc/hostname"), "pi-2\n");
}

#[test]
fn file_with_the_ending_of_an_editor_is_adopted_beside_the_template() {
    for name in ["k3s-server.yaml.txt", "K3s-Server.yml"] {
        let board = Board::new();
        board.write("#token: CHANGE-ME\n");
        for node in ["pi-1", "pi-2"] {
            board.put(
                &format!("boot/firmware/{name}"),
                &format!("debug: true\rnode-name: {node}\r"),
            );
            assert!(board.start().starts_with(name));
            assert_eq!(board.config(), format!("debug: true\nnode-name: {node}\n"));
        }
    }
}

#[test]
fn every_unused_file_is_named_and_the_systems_files_are_not() {
    let board = Board::new();
    board.write("{\\rtf1\\ansi token: x}");
    let unused = ["k3s-server (1).yaml", "k3s-server.yaml.txt", "my key", "userconf.txt"];
    let of_system = ["._k3s-server.yaml", "config.txt", "start4.elf", "overlays/README"];
    for name in unused.iter().chain(&of_system) {
        board.put(&format!("boot/firmware/{name}"), "cluster-init: true\n");
    }
    board.start();
    expect_file!["../golden/boot-status-misnamed.txt"].assert_eq(&board.status());
    assert_eq!(board.config(), "");
}

#[test]
fn copied_ssh_folder_is_named() {
    let board = Board::new();
    board.put("boot/firmware/.ssh/authorized_keys", "");
    board.start();
    assert!(board.status().contains(".ssh "), "{}", board.status());
}

#[test]
fn unknown_key_is_still_named_after_a_change_on_the_board() {
    let board = Board::new();
    board.write("cluster-init: true\nnotify-ulr: x\n");
    board.start();
    board.put("etc/k3s/config.yaml", &format!("{}debug: true\n", board.config()));
    board.start();
    assert!(board.status().contains("notify-ulr"), "{}", board.status());
}

#[test]
fn unchanged_file_is_adopted_again_after_the_configuration_was_deleted() {
    let board = Board::new();
    board.write("cluster-init: true\n");
    board.start();
    fs::remove_file(board.path("etc/k3s/config.yaml")).unwrap();
    board.start();
    assert_eq!(board.config(), "cluster-init: true\n");
}

#[test]
fn no_example_in_the_manual_has_a_usable_token() {
    let pages = ["README.md", "config.example.yaml", "docs", "image/boot", "man"].map(project);
    let pattern = r#"((^|[ #`])token: |K3S_TOKEN=|--token[= ])"?\K[A-Za-z0-9][\w-]+"#;
    let found = must(Command::new("grep").args(["-rhoIP", pattern]).args(pages));
    assert!(found.contains(TOKEN_PLACEHOLDER));
    let usable: Vec<_> = found.lines().filter(|text| Token::parse(text).is_ok()).collect();
    assert!(usable.is_empty(), "{usable:?}");
}

#[test]
fn registries_are_copied_when_they_are_new_or_edited_and_valid() {
    const ON_CARD: &str = "boot/firmware/registries.yaml";
    const ON_BOARD: &str = "etc/rancher/k3s/registries.yaml";
    let board = Board::new();
    board.write("cluster-init: true\n");

    board.put(ON_CARD, "\u{feff}mirrors:\r\n  first.lan:\r\n");
    board.start();
    assert_eq!(board.read(ON_BOARD), "mirrors:\n  first.lan:\n");
    assert_eq!(board.status(), adopted() + "registries.yaml was adopted.\n");

    board.put(ON_BOARD, "# local edit\n");
    board.start();
    assert!(board.status().contains("registries.yaml is NOT in force"), "{}", board.status());

    board.put(ON_CARD, "mirrors:\n\tsecond.lan:\n");
    board.start();
    assert!(board.status().contains("NOT adopted: line 2"), "{}", board.status());

    board.put(ON_CARD, "mirrors:\n  second.lan:\n");
    board.start();
    assert_eq!(board.read(ON_BOARD), board.read(ON_CARD));
    assert_eq!(board.read(&format!("{ON_BOARD}.before-boot-file")), "# local edit\n");
}

#[test]
fn report_begins_with_the_headline_and_drops_a_warning_that_has_ended() {
    let board = Board::new();
    fs::create_dir(board.path("bin")).unwrap();
    for program in ["systemctl", "journalctl", "ip"] {
        std::os::unix::fs::symlink("/bin/false", board.path("bin").join(program)).unwrap();
    }
    board.put("etc/k3s/config.yaml.d/own.yaml", "ended-key: 1\n");
    board.write("cluster-init: true\nlasting-key: 1\n");
    board.start();
    assert!(board.status().contains("ended-key"), "{}", board.status());

    board.put("etc/k3s/config.yaml.d/own.yaml", "");
    board.run("report", &[]);

    let status = board.status();
    assert!(status.starts_with("k3s-server is not serving.\n"), "{status}");
    assert!(status.contains("lasting-key") && !status.contains("ended-key"), "{status}");

    let earlier = status.replace("-- as of 2", "-- as of 1");
    board.put("boot/firmware/k3s-server.status.txt", &earlier);
    board.run("report", &[]);
    assert_eq!(board.status(), earlier, "an unchanged status is not written again");
}

#[test]
fn registries_with_a_key_that_k3s_ignores_are_adopted_with_a_warning() {
    let text = "mirrors:\n  nas.lan:\n    endpoints: [https://nas.lan]\n";
    let board = Board::new();
    board.put("boot/firmware/registries.yaml", text);
    board.start();
    assert_eq!(board.read("etc/rancher/k3s/registries.yaml"), text);
    assert!(board.status().contains("line 3"), "{}", board.status());
}

#[test]
fn configuration_that_has_lost_its_settings_returns_from_its_copy_or_the_boot_partition() {
    const FIRST: &str = "node-name: pi-1\n";
    const CHANGED: &str = "node-name: pi-1\ndebug: true\n";
    const EDITED: &str = "node-name: pi-1\ndisable: traefik\n";
    const NONE: &str = "# no settings\n";

    for (left, copy, on_card, expected) in [
        ("", Some(CHANGED), FIRST, CHANGED),
        ("\0\0\0\0", Some(CHANGED), EDITED, &*format!("{EDITED}debug: true\n")),
        ("# cut o", None, EDITED, EDITED),
        ("\0\0\0\0", Some("\0\0\0\0"), FIRST, FIRST),
        (NONE, Some(CHANGED), FIRST, NONE),
        ("", Some(NONE), FIRST, ""),
    ] {
        let board = Board::new();
        board.write(FIRST);
        board.start();
        board.put("etc/k3s/config.yaml", left);
        if let Some(copy) = copy {
            board.put("etc/k3s/.last-settings/config.yaml", copy);
        }

        board.write(on_card);
        let output = board.start();

        assert_eq!(board.config(), expected, "{left:?}, {copy:?}: {output}");
    }
}

#[test]
fn drop_in_that_the_operator_has_emptied_stays_empty() {
    const DROP_IN: &str = "etc/k3s/config.yaml.d/zz-this-board.yaml";
    let board = Board::new();
    board.write("node-name: pi-1\n");
    board.start();
    board.put("etc/k3s/.last-settings/drop-in-zz-this-board.yaml", "debug: true\n");
    board.put(DROP_IN, "");

    board.start();

    assert_eq!(fs::read_to_string(board.path(DROP_IN)).unwrap(), "");
}

#[test]
fn edited_file_is_adopted_beside_a_drop_in_that_has_lost_its_settings() {
    const COPY: &str = "etc/k3s/.last-settings/drop-in-zz-this-board.yaml";
    const EDITED: &str = "node-name: pi-1\ndisable: traefik\n";
    let board = Board::new();
    board.write("node-name: pi-1\n");
    board.start();
    board.put(COPY, "debug: true\n");
    board.put("etc/k3s/config.yaml.d/zz-this-board.yaml", &"\0".repeat(12));

    board.write(EDITED);
    let output = board.start();

    assert_eq!(board.config(), EDITED, "{output}");
    assert!(output.contains(&format!("sudo cp /{COPY} ")), "{output}");
}

#[test]
fn as_root_full_temporary_directory_empties_no_file() {
    require::root();
    let board = Board::new();
    board.write("node-name: pi-1\n");
    board.start();
    board.write("node-name: pi-2\n");
    for directory in ["bin", "tmp"] {
        fs::create_dir(board.path(directory)).unwrap();
    }
    for program in ["systemctl", "journalctl", "ip"] {
        std::os::unix::fs::symlink("/bin/false", board.path("bin").join(program)).unwrap();
    }

    let line = "mount -t tmpfs -o size=4k full $TMPDIR; echo >$TMPDIR/filler
                PATH=$BOARD_ROOT/bin:$PATH; $0; $1";
    must(
        Command::new("unshare")
            .args(["--mount", "--net", "sh", "-ec", line])
            .args([script("adopt"), script("report")])
            .env("TMPDIR", board.path("tmp"))
            .env("BOARD_ROOT", board.path("."))
            .env("ADOPT_PROGRAM", env!("CARGO_BIN_EXE_k3s-server"))
            .env(k3s_server::isolation::VARIABLE, "1"),
    );

    assert_eq!(board.config(), "node-name: pi-1\n");
    assert_eq!(board.status(), adopted());
}
