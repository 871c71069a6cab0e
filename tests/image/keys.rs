//! Public keys on the boot partition, in the names and forms that PCs give them.

use std::fs;
use std::process::Command;

use crate::files::{Board, must};

const ROOT_KEYS: &str = "root/.ssh/authorized_keys";

/// Boots with one file, after root had the key `old`. Returns root's keys and the status file.
fn boot_with(name: &str, content: &[u8], old: &str) -> (String, String) {
    let board = Board::new();
    board.put(ROOT_KEYS, old);
    fs::write(board.path("boot/firmware").join(name), content).unwrap();
    board.run("adopt", &[]);
    (board.read(ROOT_KEYS), board.read("boot/firmware/k3s-server.status.txt"))
}

#[test]
fn usable_key_is_added_and_only_a_flawless_authorized_keys_removes_others() {
    let pc = Board::new();
    let (old, new) = (pc.new_key("old"), pc.new_key("new"));
    let of_putty = must(Command::new("ssh-keygen").arg("-ef").arg(pc.path("new.pub")));
    let of_powershell =
        format!("\u{feff}{new}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    let cases: [(_, Vec<u8>, _); _] = [
        ("authorized_keys", of_putty.replace('\n', "\r\n").into(), false),
        ("authorized_keys", of_powershell, false),
        ("authorized_keys", format!("# laptop\nfrom=\"10.*\",no-pty {}", new.trim()).into(), false),
        ("authorized_keys", format!("{new}{}", &old[..40]).into(), true),
        ("authorized_keys.pub", new.clone().into(), true),
        ("Authorised_keys.txt", new.clone().into(), true),
        ("id_ed25519.pub", new.clone().into(), true),
    ];
    for (name, content, keeps_old) in cases {
        let (keys, status) = boot_with(name, &content, &old);
        assert!(keys.contains(new.rsplit_once(' ').unwrap().0), "{name}: {keys}{status}");
        assert_eq!(keys.contains(&old), keeps_old, "{name}: {keys}");
    }
}

#[test]
fn unusable_file_is_named_and_changes_no_key() {
    let pc = Board::new();
    let (old, new) = (pc.new_key("old"), pc.new_key("new"));
    for (name, content) in [
        ("authorized_keys", String::new()),
        ("authorized_keys", pc.read("new")),
        ("authorized_keys", format!("{}\n{}", &new[..60], &new[60..])),
        ("authorized_keys", format!("key: {new}")),
        ("authorized_keys", format!("{{\\rtf1\n{new}}}")),
        ("authorized_keys.old", new.clone()),
        ("home.ppk", "PuTTY-User-Key-File-3: ssh-ed25519\n".to_owned()),
    ] {
        let (keys, status) = boot_with(name, content.as_bytes(), &old);
        assert!(keys == old && status.contains(name), "{content}: {keys}{status}");
    }
}
