//! Volumes with many files, and with more unusual ones than fit on a command line.
//!
//! `VOLUME_FILES=100000` runs these tests with that many.

use std::path::Path;
use std::thread;
use std::time::Duration;

use super::lab::{CLAIM, Lab, OWNER, VOLUME, shell};

/// Describes the regular files.
const DESCRIBE: &str = r"find . -type f -printf '%p %m %n %s %T@\0' | sort -z | cksum; cat data";

fn file_count() -> u64 {
    std::env::var("VOLUME_FILES").map_or(10_000, |text| text.parse().unwrap())
}

/// Returns the command that makes an image with space for several copies of the volume.
fn file_system(image: &str) -> String {
    format!("mkfs.ext4 -q -N {} {image} {}M", 8 * file_count(), 200 + file_count() / 200)
}

/// Backs up the files that this Python script makes. Returns the cluster, and the backup's output.
fn backed_up(script: &str) -> (Lab, String) {
    let mut lab = Lab::new(2, "");
    lab.swap_card(OWNER, &format!("rm card.img; {}", file_system("card.img")));
    lab.add_volume(VOLUME);
    lab.enable(&[]);

    let script = format!("import os, stat\ncount = {}\n{script}", file_count());
    shell(&lab.volume(OWNER), &format!("python3 - <<'END'\n{script}\nEND"));
    let printed = lab.succeeds(&["backup"]);
    (lab, printed)
}

fn count(directory: &Path, test: &str) -> u64 {
    shell(directory, &format!("find . {test} -printf x | wc -c")).trim().parse().unwrap()
}

/// The names are those that could be mistaken for a part of restic's messages.
const DEVICES: &str = r#"
names = [b"%d", b"new\nline%d", b"caf\xe9%d", b"403 Forbidden, retrying after %d"]
for number in range(count):
    layer = b"layer%d/" % (number // 500)
    os.makedirs(layer, exist_ok=True)
    kind = stat.S_IFCHR if number % 3 else stat.S_IFBLK
    os.mknod(layer + names[number % 4] % number, kind, os.makedev(240, 0))
    if number % 10 == 0:
        os.mknod(layer + b"whiteout%d" % number, stat.S_IFCHR, 0)
        with open(layer + b"file\n%d" % number, "w") as file:
            os.setxattr(file.name, "security.NTACL", b"4")
"#;

#[test]
fn volume_with_many_devices_is_restored_from_a_generation_and_from_another_file_system() {
    let (lab, printed) = backed_up(DEVICES);
    assert!(printed.contains(&format!("and {} more", file_count() - 1)), "{printed}");
    let volume = lab.volume(OWNER);
    let expected = shell(&volume, DESCRIBE);
    let assert_restored = || {
        assert_eq!(shell(&volume, DESCRIBE), expected);
        assert_eq!(count(&volume, "-type c -name 'whiteout*'"), file_count() / 10);
        assert_eq!(count(&volume, "-type c,b ! -name 'whiteout*'"), 0);
    };

    shell(&volume, "mv data lost");
    lab.succeeds(&["restore", CLAIM]);
    assert_restored();

    let previous = lab.replaced(OWNER).remove(0);
    shell(&previous, "mv lost data");
    let mount = format!("{}; mount -o loop disk.img {}", file_system("disk.img"), volume.display());
    shell(lab.dir(OWNER), &mount);
    lab.succeeds(&["restore", CLAIM, &format!("--use=pi-2:{}", lab.seen_by_agents(&previous))]);
    assert_restored();
}

/// ext4 allows 65,000 links to a file.
const SPARSE_LINKS: &str = r#"
for number in range(count):
    image = "image%d" % (number // 50_000)
    if not os.path.exists(image):
        os.mkdir(image + ".links")
        with open(image, "w") as file:
            file.write("x")
            file.truncate(1100 << 10)
    os.link(image, "%s.links/%d" % (image, number))
"#;

#[test]
fn sparse_file_with_many_hard_links_is_restored() {
    let (lab, _) = backed_up(SPARSE_LINKS);
    let volume = lab.volume(OWNER);
    let expected = shell(&volume, DESCRIBE);

    shell(&volume, "rm data");
    lab.succeeds(&["restore", CLAIM]);

    assert_eq!(shell(&volume, DESCRIBE), expected);
}

/// Paths of about 100 characters, as a photo library has them.
const PHOTOS: &str = r#"
for number in range(count):
    album = "library/admin/thumbnails/%04d-a-long-name-of-an-album" % (number // 500)
    os.makedirs(album, exist_ok=True)
    open("%s/%032x-preview.jpeg" % (album, number), "w").close()
"#;

/// Prints the peak memory of a process in KiB, and that of the largest restic below it.
const PEAKS: &str = r#"
peak() { awk '/^VmHWM/ { print $2 }' /proc/$1/status 2>/dev/null || true; }
below() { for child in $(cat /proc/$1/task/*/children 2>/dev/null); do peak $child; below $child; done; }
echo "0$(peak $AGENT)" "0$(below $AGENT | sort -n | tail -n 1)""#;

#[test]
fn agent_needs_less_memory_than_the_manual_says() {
    let (lab, _) = backed_up(PHOTOS);
    // A file that changes after the pass makes the agent scan again, and so hold the most.
    lab.pause_after(Lab::RUNS_TO_BASE);
    let command = lab.start(&["backup"]);
    let mut agent = lab.paused_agent(OWNER);
    shell(&lab.volume(OWNER), "echo changed >data");
    lab.pause_after(0);

    let mut peaks = [0, 0];
    while !agent.has_ended() {
        let printed = shell(Path::new("/"), &format!("AGENT={}{PEAKS}", agent.pid()));
        for (peak, kib) in peaks.iter_mut().zip(printed.split_whitespace()) {
            *peak = kib.parse::<u64>().unwrap().max(*peak);
        }
        thread::sleep(Duration::from_millis(200));
    }
    assert!(lab.finish(command).0);

    let [agent, restic] = peaks.map(|kib| kib >> 10);
    println!("{} files: the agent took {agent} MiB, and restic {restic} MiB", file_count());
    assert!(agent > 0 && agent + restic < 200 + file_count() / 1_000);
}
