//! The storage for a server's data: an emulated card with ext4, or a directory on a real card. Both
//! have the same counters.
//!
//! Dropping a [`Medium`] removes everything that it created: the mount, the loop device, the card
//! process and the image.

use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::card::{self, Counters, Queue};
use crate::sys;

/// The mount options of the product's image.
const MOUNT_OPTIONS: &str = "noatime,commit=60";

/// The dirty pages that Linux allows on a board with 2 GB: a fifth of the memory that K3s and its
/// pods leave.
const SMALL_BOARD_DIRTY_BYTES: u64 = 140 << 20;

/// A card that the datastore shares with other programs, as named by
/// `PROFILE[-deep][-cache][-2gb]`.
pub struct SharedCard<'a> {
    profile: &'a str,
    is_deep: bool,
    /// Whether the device reports a write cache. The kernel sends flushes only to such a device, and
    /// beside a neighbour each of them waits in the queue.
    has_cache: bool,
    is_in_small_board: bool,
}

impl<'a> SharedCard<'a> {
    pub fn named(mut name: &'a str) -> Result<Self, Box<dyn Error>> {
        let mut take = |suffix| name.strip_suffix(suffix).inspect(|rest| name = rest).is_some();
        let is_in_small_board = take("-2gb");
        let reports_cache = take("-cache");
        let is_deep = take("-deep");
        let has_cache = card::profile_named(name)?.cache || reports_cache;
        Ok(Self { profile: name, is_deep, has_cache, is_in_small_board })
    }
}

/// The storage of one server.
pub enum Medium {
    /// An emulated card.
    Emulated(Emulated),
    /// A directory on a real card, which is removed at the end.
    Directory { path: PathBuf, device: String },
}

/// A card process, its loop device and the file system on that.
pub struct Emulated {
    dir: PathBuf,
    image: PathBuf,
    queue: Option<Queue>,
    process: Child,
}

impl Medium {
    /// Creates an emulated card with this profile.
    pub fn emulated(
        name: &str,
        profile: &str,
        bytes: u64,
        seed: u64,
    ) -> Result<Self, Box<dyn Error>> {
        Emulated::make(name, profile, bytes, seed).map(Self::Emulated)
    }

    /// Creates the [`SharedCard`] that `kind` names. Without a write cache, its flushes are not
    /// counted, and its power must not be cut.
    pub fn shared(name: &str, kind: &str, seed: u64) -> Result<Self, Box<dyn Error>> {
        Self::shared_of_size(name, kind, 2 << 30, seed)
    }

    /// Creates a card as [`Self::shared`] does, with a size of `bytes`.
    pub fn shared_of_size(
        name: &str,
        kind: &str,
        bytes: u64,
        seed: u64,
    ) -> Result<Self, Box<dyn Error>> {
        let kind = SharedCard::named(kind)?;
        let mut card = Self::emulated(name, kind.profile, bytes, seed)?;
        card.change_queue(|queue| {
            if kind.is_deep {
                queue.deepen()?;
            }
            if kind.is_in_small_board {
                queue.limit_dirty_bytes(SMALL_BOARD_DIRTY_BYTES)?;
            }
            queue.set("write_cache", if kind.has_cache { "write back" } else { "write through" })
        })?;
        Ok(card)
    }

    /// Creates a directory below `parent`.
    pub fn directory(parent: &Path, name: &str) -> Result<Self, Box<dyn Error>> {
        let path = parent.join(format!("bench-sd-{}-{name}", std::process::id()));
        fs::create_dir_all(&path)?;
        let device = run("findmnt", &["-no", "SOURCE", "-T", text(&path)])?;
        let device = device.trim().trim_start_matches("/dev/").to_owned();
        Ok(Self::Directory { path, device })
    }

    /// Returns the directory to write to.
    pub fn path(&self) -> PathBuf {
        match self {
            Self::Emulated(card) => card.mount_point(),
            Self::Directory { path, .. } => path.clone(),
        }
    }

    /// Returns the counters. A real card has only those of its driver.
    pub fn counters(&self) -> Result<Counters, Box<dyn Error>> {
        match self {
            Self::Emulated(card) => Ok(serde_json::from_str(&card.send_command("counters")?)?),
            Self::Directory { device, .. } => device_counters(device),
        }
    }

    /// Makes the card busy for this long from now on.
    pub fn stall(&self, length: Duration) -> Result<(), Box<dyn Error>> {
        match self {
            Self::Emulated(card) => {
                card.send_command(&format!("stall {}", length.as_millis())).map(drop)
            }
            Self::Directory { .. } => Err("cannot inject a stall into a real card".into()),
        }
    }

    /// Turns the card's latency on, or off for a preparation.
    pub fn slow(&self, slow: bool) -> Result<(), Box<dyn Error>> {
        match self {
            Self::Emulated(card) => {
                card.send_command(if slow { "slow on" } else { "slow off" }).map(drop)
            }
            Self::Directory { .. } => Ok(()),
        }
    }

    /// Sets whether the card stalls by itself for garbage collection.
    pub fn set_garbage_collection(&self, is_on: bool) -> Result<(), Box<dyn Error>> {
        match self {
            Self::Emulated(card) => {
                card.send_command(if is_on { "tidy on" } else { "tidy off" }).map(drop)
            }
            Self::Directory { .. } => Ok(()),
        }
    }

    /// Changes settings of the card's queue.
    pub fn change_queue(
        &mut self,
        change: impl FnOnce(&mut Queue) -> Result<(), Box<dyn Error>>,
    ) -> Result<(), Box<dyn Error>> {
        let Self::Emulated(Emulated { queue: Some(queue), .. }) = self else {
            return Err("the benchmark does not change the queue settings of a real card".into());
        };
        queue.unplug();
        change(queue)?;
        queue.plug()
    }

    /// Runs the script of the board's package on this card, to `apply` or `revert` its settings.
    /// It reads a configuration with the program `ours`.
    pub fn board_settings(&mut self, verb: &str, ours: &Path) -> Result<(), Box<dyn Error>> {
        let script = "../packaging/board/files/usr/libexec/k3s-server-card";
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join(script);
        let [config, notes] = ["yaml", "notes"].map(|end| self.path().with_extension(end));
        let settings = format!("db-dir: {}\nstorage-medium: sd\n", text(&self.path()));
        self.change_queue(|queue| {
            fs::write(&config, settings)?;
            let mut command = Command::new(script);
            command.arg(verb).env("ADOPT_PROGRAM", ours).env_remove("K3S_DB_DIR");
            command.env("K3S_CONFIG_FILE", config).env("CARD_NOTES", &notes);
            command.env("CARD_QUEUE_DEPTH", queue.depth().to_string());
            if !command.status()?.success() || notes.exists() != (verb == "apply") {
                return Err(format!("{command:?} failed or had no effect").into());
            }
            Ok(())
        })
    }

    /// Cuts the power, so that every request fails.
    pub fn cut_power(&self) -> Result<(), Box<dyn Error>> {
        self.switchable()?.send_command("cut").map(drop)
    }

    /// Restores the power and remounts. Half of the unflushed writes survive, and one more is torn.
    pub fn restore_power(&self) -> Result<(), Box<dyn Error>> {
        let card = self.switchable()?;
        let device = &card.queue.as_ref().ok_or("the emulated card has no loop device")?.device();
        // Unmount while the card is still off, so that the page cache is lost.
        run("umount", &[text(&card.mount_point())])?;
        card.send_command("restore 0.5 prefix 1")?;
        run("mount", &["-o", MOUNT_OPTIONS, device, text(&card.mount_point())]).map(drop)
    }

    fn switchable(&self) -> Result<&Emulated, &'static str> {
        match self {
            Self::Emulated(card) => Ok(card),
            Self::Directory { .. } => Err("cannot cut the power of a real card"),
        }
    }

    /// Drops the card's data from the page cache, as a reboot would.
    pub fn forget_cache(&self) -> Result<(), Box<dyn Error>> {
        if let Self::Emulated(card) = self
            && let Some(device) = &card.queue.as_ref().map(Queue::device)
        {
            run("umount", &[text(&card.mount_point())])?;
            run("mount", &["-o", MOUNT_OPTIONS, device, text(&card.mount_point())])?;
        }
        Ok(())
    }
}

impl Drop for Medium {
    fn drop(&mut self) {
        if let Self::Directory { path, .. } = self {
            drop(fs::remove_dir_all(path));
        }
    }
}

impl Emulated {
    fn make(name: &str, profile: &str, bytes: u64, seed: u64) -> Result<Self, Box<dyn Error>> {
        let dir = scratch().join(name);
        fs::create_dir_all(dir.join("fuse"))?;
        fs::create_dir_all(dir.join("mounted"))?;
        // The image is in memory, so that the emulated card is the only source of latency.
        let image =
            Path::new("/dev/shm").join(format!("bench-sd-{}-{name}.img", std::process::id()));
        let process = Command::new(std::env::current_exe()?)
            .args(["card", text(&image), text(&dir.join("fuse")), text(&dir.join("control"))])
            .args([profile, &bytes.to_string(), &seed.to_string()])
            .stdin(Stdio::null())
            .spawn()?;
        let mut card = Self { dir, image, queue: None, process };
        let file = card.dir.join("fuse").join(card::IMAGE);
        if !sys::wait_while(Duration::from_secs(20), || !file.exists()) {
            return Err(format!("the emulated card {name} did not start (FUSE needs root)").into());
        }
        card.format_and_mount(&file)?;
        Ok(card)
    }

    fn format_and_mount(&mut self, file: &Path) -> Result<(), Box<dyn Error>> {
        let queue = self.queue.insert(Queue::attach(file, &self.dir.join("control"))?);
        let device = &queue.device();
        let format = "lazy_itable_init=0,lazy_journal_init=0,nodiscard";
        run("mkfs.ext4", &["-q", "-b", "4096", "-E", format, "-J", "size=16", device])?;
        run("mount", &["-o", MOUNT_OPTIONS, device, text(&self.dir.join("mounted"))])?;
        queue.plug()
    }

    fn mount_point(&self) -> PathBuf {
        self.dir.join("mounted")
    }

    fn send_command(&self, command: &str) -> Result<String, Box<dyn Error>> {
        Ok(card::send_command(&self.dir.join("control"), command)?)
    }
}

impl Drop for Emulated {
    fn drop(&mut self) {
        // A step fails here only if its resource was never created or is already gone.
        drop(self.send_command("slow off"));
        drop(run("umount", &[text(&self.mount_point())]));
        self.queue = None;
        let fuse = self.dir.join("fuse");
        let mut tries = 0;
        while run("umount", &[text(&fuse)]).is_err() && tries < 50 {
            // The kernel releases a loop device shortly after the detach returns.
            std::thread::sleep(Duration::from_millis(100));
            tries += 1;
        }
        if tries == 50 {
            drop(self.process.kill());
        }
        drop(self.process.wait());
        drop(fs::remove_file(&self.image));
        drop(fs::remove_dir_all(&self.dir));
        drop(fs::remove_dir(scratch()));
    }
}

/// Moves a thread into or out of the realtime I/O class.
pub fn set_realtime(thread: u32, is_realtime: bool) -> Result<(), Box<dyn Error>> {
    let class = if is_realtime { "realtime" } else { "none" };
    run("ionice", &["-c", class, "-p", &thread.to_string()]).map(drop)
}

/// Returns the directory for the mount points, sockets and logs of this run.
pub fn scratch() -> PathBuf {
    PathBuf::from(format!("/run/bench-sd-{}", std::process::id()))
}

/// Reads `/sys/class/block/*/stat`. Sectors are counted for the partition, but flushes only for the
/// whole device.
fn device_counters(device: &str) -> Result<Counters, Box<dyn Error>> {
    let class = fs::canonicalize(Path::new("/sys/class/block").join(device))?;
    let whole = if class.join("partition").exists() {
        class.parent().ok_or("cannot find the device of the partition")?.to_owned()
    } else {
        class.clone()
    };
    let part = stat(&class)?;
    let all = stat(&whole)?;
    Ok(Counters {
        reads: part[0],
        writes: part[4],
        bytes: part[6] * 512,
        flushes: all.get(15).copied().unwrap_or(0),
        busy_us: all[9] * 1_000,
        ..Counters::default()
    })
}

fn stat(device: &Path) -> Result<Vec<u64>, Box<dyn Error>> {
    let text = fs::read_to_string(device.join("stat"))?;
    Ok(text.split_whitespace().map(str::parse).collect::<Result<_, _>>()?)
}

/// Runs a program, and returns its stdout, or its stderr as the error.
pub fn run(program: &str, arguments: &[&str]) -> Result<String, Box<dyn Error>> {
    let output = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .map_err(|error| format!("{program}: {error}"))?;
    if !output.status.success() {
        let output = String::from_utf8_lossy(&output.stderr);
        return Err(format!("{program} {}: {}", arguments.join(" "), output.trim()).into());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Converts a path to a string. The benchmark's paths are ASCII.
pub fn text(path: &Path) -> &str {
    path.to_str().unwrap_or_default()
}
