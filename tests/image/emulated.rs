//! Emulated boards on a switch, in a network namespace that has no route to the outside.
//!
//! A board is QEMU's generic machine. It has no firmware, so the fixture reads the kernel, the
//! initramfs and the command line from the card before each boot. Commands run through SSH.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::files::{PATH, attempt, must};
use crate::support::process::Process;

/// The timeout of every wait. Emulation is slow, especially on a busy machine.
pub const LONG: Duration = Duration::from_secs(1500);
/// The size of a card, which is larger than the image.
const CARD_BYTES: u64 = 4 << 30;
/// The offset of the root partition, as image/stand-in/build sets it.
const ROOT_OFFSET: u64 = 1_064_960 * 512;

/// Returns a command that runs in the network namespace of a process.
fn within(network: u32, program: &str) -> Command {
    let mut command = Command::new("nsenter");
    command.env("PATH", PATH).arg(format!("--net=/proc/{network}/ns/net")).arg(program);
    command
}

/// A home network: the switch, the router, and the operator's PC with its SSH key.
pub struct Home {
    image: PathBuf,
    network: Process,
    dhcp: Option<Process>,
    dir: TempDir,
}

impl Home {
    /// Creates the network with the router switched off.
    pub fn new(image: &Path) -> Self {
        let dir = TempDir::with_prefix_in("home-", image.parent().unwrap()).unwrap();
        let line = "ip link add switch type bridge; ip address add 10.89.0.254/24 dev switch; \
                    ip link set switch up; echo ready; exec sleep infinity";
        let mut command = Command::new("unshare");
        command.env("PATH", PATH).args(["--net", "sh", "-ec", line]);
        let mut network = Process::start(&mut command, &dir.path().join("switch"));
        network.wait_until_printed("ready");
        let key = dir.path().join("key");
        must(Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(key));
        Self { image: image.to_owned(), network, dhcp: None, dir }
    }

    /// Returns the id of a process in the network's namespace.
    pub fn network(&self) -> u32 {
        self.network.pid()
    }

    /// Returns a directory that is deleted with the network.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub fn public_key(&self) -> String {
        fs::read_to_string(self.dir.path().join("key.pub")).unwrap()
    }

    /// Starts a DHCP server. The DNS server that it announces does not exist.
    pub fn start_router(&mut self) {
        let mut command = within(self.network.pid(), "dnsmasq");
        command.args(["--no-daemon", "--conf-file=/dev/null", "--port=0", "--leasefile-ro"]);
        command
            .args(["--dhcp-range=10.89.0.0,static", "--dhcp-option=option:dns-server,10.89.0.53"]);
        command.args([1, 2].map(|number| format!("--dhcp-host={},10.89.0.{number}", mac(number))));
        self.dhcp = Some(Process::start(&mut command, &self.dir.path().join("router")));
    }

    /// Flashes a card for board 1 or 2. The board's link is up, but is not connected until
    /// [`Board::plug`].
    pub fn flash(&self, number: u8) -> Board {
        let dir = self.dir.path().join(format!("board-{number}"));
        fs::create_dir(&dir).unwrap();
        let card = dir.join("card");
        must(Command::new("cp").arg("--sparse=always").arg(&self.image).arg(&card));
        fs::OpenOptions::new().write(true).open(&card).unwrap().set_len(CARD_BYTES).unwrap();
        let line = format!("ip tuntap add tap{number} mode tap; ip link set tap{number} up");
        must(within(self.network.pid(), "sh").args(["-ec", &line]));
        let is_arm = self.image.to_string_lossy().ends_with("-arm64.img");
        Board {
            hardware: Hardware::Plain,
            number,
            is_arm,
            dir,
            network: self.network.pid(),
            boots: 0,
            running: None,
        }
    }
}

fn mac(number: u8) -> String {
    format!("52:54:00:00:00:0{number}")
}

/// The memory and the card of a board.
#[derive(Clone, Copy)]
pub enum Hardware {
    /// 1 GB, and a fast virtual disk.
    Plain,
    /// 2 GB, and a card of 40 MB/s in a reader that takes one request at a time.
    SmallBoard,
}

impl Hardware {
    /// Returns QEMU's arguments, and the additional options of its drive.
    const fn options(self) -> (&'static str, &'static str) {
        match self {
            Self::Plain => ("-m 1024 -device virtio-blk-pci,drive=card", ""),
            Self::SmallBoard => (
                "-m 2048 -device virtio-scsi-pci,cmd_per_lun=1 \
                 -device scsi-hd,drive=card,removable=on,werror=report",
                ",cache=unsafe,throttling.bps-total=40000000,throttling.iops-total=1500",
            ),
        }
    }
}

/// An emulated board with its card.
pub struct Board {
    pub hardware: Hardware,
    number: u8,
    is_arm: bool,
    dir: PathBuf,
    network: u32,
    boots: u32,
    running: Option<Process>,
}

impl Board {
    fn mcopy(&self, from: &str, to: &str) {
        let mut command = Command::new("mcopy");
        command.current_dir(&self.dir).env("MTOOLS_SKIP_CHECK", "1");
        must(command.args(["-o", "-n", "-i", "card@@8M", from, to]));
    }

    /// Writes a file to the boot partition, as a PC does.
    pub fn put_file(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::write(self.dir.join(name), content).unwrap();
        self.mcopy(name, "::/");
    }

    /// Reads a file from the boot partition.
    pub fn file(&self, name: &str) -> String {
        self.mcopy(&format!("::{name}"), name);
        fs::read_to_string(self.dir.join(name)).unwrap()
    }

    pub fn plug(&self) {
        let tap = format!("tap{}", self.number);
        must(within(self.network, "ip").args(["link", "set", &tap, "master", "switch"]));
    }

    /// Returns the path of the serial console log of the current boot.
    fn serial(&self) -> PathBuf {
        self.dir.join(format!("serial-{}", self.boots))
    }

    pub fn boot(&mut self) {
        self.boots += 1;
        self.mcopy("::kernel8.img", "kernel");
        self.mcopy("::initramfs8", "initramfs");
        let (qemu, machine, console) = if self.is_arm {
            // This is the processor of a Pi 5. That of a Pi 4 does not support 16 KiB pages.
            ("qemu-system-aarch64", "-M virt -cpu cortex-a76", "ttyAMA0")
        } else {
            ("qemu-system-x86_64", "-M q35", "ttyS0")
        };
        let cmdline = self.file("cmdline.txt");
        let own: Vec<_> =
            cmdline.split_whitespace().filter(|word| !word.starts_with("console=")).collect();
        // `norandmaps`: QEMU translates a program again for each address at which it is loaded.
        let cmdline = format!(
            "console={console} norandmaps mitigations=off cryptomgr.notests systemd.mask=ldconfig.service \
             systemd.mask=systemd-journal-catalog-update.service systemd.getty_auto=0 \
             loglevel=4 net.ifnames=0 systemd.journald.forward_to_console=1 systemd.show_status=0 \
             systemd.default_device_timeout_sec=900 systemd.default_timeout_start_sec=900 {}",
            own.join(" ")
        );
        let (hardware, drive) = self.hardware.options();
        // `romfile=`: nothing boots from the network, and Debian ships that ROM in a separate
        // package.
        let devices = format!(
            "{machine} -accel tcg -nodefaults -display none -serial stdio -no-reboot -device virtio-rng-pci \
             {hardware} -device virtio-net-pci,netdev=cable,romfile=,mac={} \
             -netdev tap,id=cable,ifname=tap{},script=no,downscript=no",
            mac(self.number),
            self.number
        );
        // Linux shares the processors between sessions. On a busy machine, two boards in one
        // session starve each other until their services time out.
        let mut command = within(self.network, "setsid");
        // The signal would end QEMU after `refuse_writes`.
        command.args(["env", "--ignore-signal=XFSZ", qemu]);
        command.args(devices.split_whitespace()).args(["-append", &cmdline]);
        command.arg("-kernel").arg(self.dir.join("kernel"));
        command.arg("-initrd").arg(self.dir.join("initramfs"));
        let card = self.dir.join("card");
        command
            .arg("-drive")
            .arg(format!("file={},if=none,id=card,format=raw{drive}", card.display()));
        self.running = Some(Process::start(&mut command, &self.serial()));
    }

    /// Waits until the serial console shows this text.
    pub fn shows(&mut self, text: &str) {
        let (began, serial) = (Instant::now(), self.serial());
        let shown = || {
            thread::sleep(Duration::from_millis(500));
            String::from_utf8_lossy(&fs::read(&serial).unwrap_or_default()).contains(text)
        };
        let running = self.running.as_mut().expect("a board that is on");
        running.wait_within(LONG, &format!("showed {text:?}"), shown);
        println!("board {}: {text:?} after {:.0?}", self.number, began.elapsed());
    }

    /// Runs a shell line as an account, and returns whether it succeeded and its output.
    pub fn ssh(&self, account: &str, line: &str) -> (bool, String) {
        let options = "-q -F /dev/null -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null \
                       -o ConnectTimeout=120 -o BatchMode=yes -o ControlMaster=auto -o ControlPersist=60 -i ../key";
        let mut command = within(self.network, "ssh");
        // The lines share one login, because a login takes seconds on an emulated board.
        command.current_dir(&self.dir).args(options.split_whitespace());
        command.args(["-S", &format!("{account}-{}", self.boots)]);
        let (done, output) =
            attempt(command.args([&format!("{account}@10.89.0.{}", self.number), line]));
        (done, output.trim().to_owned())
    }

    /// Repeats a shell line until it succeeds, and returns its output.
    pub fn until(&self, account: &str, line: &str) -> String {
        let began = Instant::now();
        loop {
            let (done, output) = self.ssh(account, line);
            if done {
                println!("board {}: `{line}` after {:.0?}", self.number, began.elapsed());
                return output;
            }
            assert!(began.elapsed() < LONG, "never: {line}: {output}");
            thread::sleep(Duration::from_secs(5));
        }
    }

    /// Runs a shell line that must succeed, and returns its output.
    pub fn run(&self, account: &str, line: &str) -> String {
        let (done, output) = self.ssh(account, line);
        assert!(done, "{line}: {output}");
        output
    }

    /// Makes every write to the root partition fail, until the next boot.
    pub fn refuse_writes(&self) {
        let pid = self.running.as_ref().expect("a board that is on").pid();
        must(
            Command::new("prlimit")
                .args([format!("--pid={pid}"), format!("--fsize={ROOT_OFFSET}")]),
        );
    }

    /// Waits until the board has shut down.
    pub fn wait_until_off(&mut self) {
        assert!(self.running.take().expect("a board that is on").ended().success());
    }

    /// Returns whether the root file system of a board that is off was unmounted properly.
    pub fn is_root_clean(&self) -> bool {
        let mut command = Command::new("dumpe2fs");
        command.current_dir(&self.dir).args(["-h", &format!("card?offset={ROOT_OFFSET}")]);
        let (done, header) = attempt(&mut command);
        done && !header.contains("needs_recovery") && !header.contains("with errors")
    }

    /// Kills the emulator, so that nothing more is written.
    pub fn power_cut(&mut self) {
        self.running.take().expect("a board that is on").kill();
    }
}
