//! What the package changes outside its own files: made once, and taken back to the byte.

use std::fs;

use crate::files::Board;

const CMDLINE: &str = "boot/firmware/cmdline.txt";
const FSTAB: &str = "etc/fstab";
const STOCK: &str = "# /dev/sda1 / ext4 defaults 0 1\n\
                     PARTUUID=ab-01  /boot/firmware  vfat    defaults          0       2\n\
                     PARTUUID=ab-02\t/\text4\tdefaults,noatime\t0\t1\n\
                     /dev/sda1 /mnt/data ext4 defaults 0 2\n";

fn apply(board: &Board) -> String {
    board.run("host-settings", &["apply"])
}

fn revert(board: &Board) -> String {
    board.run("host-settings", &["revert"])
}

#[test]
fn command_line_gets_one_word_on_its_one_line_and_loses_it_again() {
    for (before, after) in [
        ("root=x rootwait\n", "root=x rootwait cgroup_enable=memory\n"),
        ("root=x rootwait", "root=x rootwait cgroup_enable=memory"),
        ("root=x \r\n\r\n", "root=x cgroup_enable=memory \r\n\r\n"),
        ("cgroup_enable=cpuset\n", "cgroup_enable=cpuset cgroup_enable=memory\n"),
        (
            "cgroup_enable=memory cgroup_disable=memory\n",
            "cgroup_enable=memory cgroup_disable=memory cgroup_enable=memory\n",
        ),
        // The owner's own word is not ours to remove.
        ("root=x cgroup_enable=memory quiet\n", "root=x cgroup_enable=memory quiet\n"),
    ] {
        let board = Board::new();
        board.put(CMDLINE, before);
        apply(&board);
        assert_eq!(apply(&board), "", "the second time changes nothing");
        assert_eq!(board.read(CMDLINE), after);
        revert(&board);
        revert(&board);
        assert_eq!(board.read(CMDLINE), before);
    }
}

#[test]
fn mounts_get_their_options_and_later_edits_survive_the_removal() {
    let board = Board::new();
    board.put(FSTAB, STOCK);
    apply(&board);
    assert_eq!(apply(&board), "");
    let wanted = STOCK
        .replace("vfat    defaults", "vfat    defaults,fmask=0177,dmask=0077")
        .replace("noatime", "noatime,commit=60");
    assert_eq!(board.read(FSTAB), wanted);

    // The first boot draws a new disk id, and the owner adds an option.
    board.put(FSTAB, &wanted.replace("=ab-", "=cd-").replace("commit=60", "commit=60,discard"));
    board.put("boot/firmware/k3s-server.yaml", "token: a-long-random-text\n");
    assert!(revert(&board).contains("every account can read /boot/firmware/k3s-server.yaml"));
    assert_eq!(
        board.read(FSTAB),
        STOCK.replace("=ab-", "=cd-").replace("noatime", "noatime,discard")
    );
    assert!(!board.path("var/lib/k3s-server-board").exists());
}

#[test]
fn options_of_the_owner_and_other_file_systems_are_left_alone() {
    for fstab in [
        "LABEL=ROOT / ext4 rw,commit=60 0 1\nLABEL=BOOT /boot/firmware vfat rw,fmask=0177,dmask=0077,nofail 0 2\n",
        "/dev/nvme0n1p2 / ext4 commit=5 0 1\n",
        "/dev/sda2 / xfs defaults 0 1\n",
    ] {
        let board = Board::new();
        board.put(FSTAB, fstab);
        apply(&board);
        assert_eq!(board.read(FSTAB), fstab);
        revert(&board);
        assert_eq!(board.read(FSTAB), fstab);
    }
}

#[test]
fn power_cut_between_the_note_and_the_change_is_repeated_or_reverted() {
    for again in [true, false] {
        let board = Board::new();
        board.put(CMDLINE, "root=x\n");
        board.put("var/lib/k3s-server-board/cmdline", "");
        board.put("boot/firmware/cmdline.txt.new", "roo");
        if again {
            apply(&board);
            assert_eq!(board.read(CMDLINE), "root=x cgroup_enable=memory\n");
        }
        revert(&board);
        assert_eq!(board.read(CMDLINE), "root=x\n");
    }
}

#[test]
fn swap_setting_is_linked_where_raspberry_pi_os_looks_for_it() {
    let board = Board::new();
    board.put("etc/rpi/swap.conf", "");
    apply(&board);
    let link = fs::read_link(board.path("etc/rpi/swap.conf.d/50-k3s-server-board.conf")).unwrap();
    assert!(crate::files::project(&format!("packaging/board/files{}", link.display())).is_file());
    revert(&board);
    assert!(!board.path("etc/rpi/swap.conf.d").exists());
}

#[test]
fn containerd_gets_its_drop_in_wherever_k3s_keeps_its_data() {
    let drop_in = "agent/etc/containerd/config-v3.toml.d/50-k3s-server-board.toml";
    let board = Board::new();
    board.run("sync-pulls", &[]);
    board.put("etc/rancher/k3s/config.yaml.d/99-k3s-server.yaml", "data-dir: \"/mnt/my ssd\"\n");
    board.run("sync-pulls", &[]);
    let files = [format!("var/lib/rancher/k3s/{drop_in}"), format!("mnt/my ssd/{drop_in}")];
    for file in &files {
        assert!(board.read(file).contains("image_pull_with_sync_fs = true"), "{file}");
    }
    revert(&board);
    assert!(files.iter().all(|file| !board.path(file).exists()));
}

#[test]
fn avahi_is_kept_off_the_interfaces_of_k3s_unless_the_owner_has_chosen() {
    let board = Board::new();
    board.put("etc/avahi/avahi-daemon.conf", "[server]\n#deny-interfaces=eth1\n[publish]\n");
    assert!(board.run("avahi-conf", &[]).starts_with("[server]\ndeny-interfaces=cni0,flannel.1,"));
    let chosen = "[server]\nallow-interfaces=eth0\n";
    board.put("etc/avahi/avahi-daemon.conf", chosen);
    assert_eq!(board.run("avahi-conf", &[]), chosen);
}
