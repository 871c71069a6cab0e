//! A loop device that queues like an SD card driver: one request at the card, one prepared, and the
//! others in the scheduler.
//!
//! A loop device accepts 128 requests at once and serves them in order, which leaves the scheduler
//! no choice. Its depth can be lowered to four while it has no scheduler. Three of these slots are
//! then occupied by reads that the card never completes, called plugs.
//!
//! # Invariants
//!
//! - Changing a queue setting waits for all requests, so it is done without plugs.
//! - The lowered depth survives a detach, so the benchmark creates its own device and removes it.

use std::error::Error;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use super::control::send_command;
use super::disk::PLUG;
use crate::rig::{run, text};
use crate::sys;

/// The smallest depth that the kernel accepts.
const DEPTH: usize = 4;

const PLUGS: usize = DEPTH - 1;

/// The depth of a device with command queueing, such as an eMMC or a UAS card reader.
const DEEP: usize = 32;

/// Device numbers above those that `losetup --find` gives to other programs.
const NUMBERS: std::ops::Range<u32> = 200..456;

/// The kernel's request queue for the emulated card.
pub struct Queue {
    number: u32,
    /// The card's control socket.
    control: PathBuf,
    plugs: Option<Child>,
    is_deep: bool,
}

impl Queue {
    /// Creates a device on the card's file, with the settings that Raspberry Pi OS has for a card.
    pub fn attach(file: &Path, control: &Path) -> Result<Self, Box<dyn Error>> {
        let number = NUMBERS.into_iter().find(|number| sys::add_loop_device(*number).is_ok());
        let number = number.ok_or("cannot create a loop device for the emulated card")?;
        let queue = Self { number, control: control.to_owned(), plugs: None, is_deep: false };
        // With direct I/O, one request of the file system is one command of the card.
        run("losetup", &["--direct-io=on", &queue.device(), text(file)])?;
        queue.set_depth(DEPTH)?;
        queue.set("max_sectors_kb", "512")?;
        queue.set("write_cache", "write back")?;
        // Raspberry Pi's kernel does not throttle write-back, and this kernel may lack the setting.
        drop(queue.set("wbt_lat_usec", "0"));
        Ok(queue)
    }

    fn set_depth(&self, depth: usize) -> Result<(), Box<dyn Error>> {
        self.set("scheduler", "none")?;
        self.set("nr_requests", &depth.to_string())?;
        self.set("scheduler", "mq-deadline")?;
        self.set("nr_requests", "128")
    }

    /// Lets the card accept many requests at once, which it serves in order of arrival.
    pub fn deepen(&mut self) -> Result<(), Box<dyn Error>> {
        self.is_deep = true;
        self.set_depth(DEEP)
    }

    /// Makes the kernel throttle all writers of this card near a limit of dirty pages. The machine's
    /// own limit would be shared by all cards and by other programs. Needs Linux 6.2.
    pub fn limit_dirty_bytes(&self, bytes: u64) -> Result<(), Box<dyn Error>> {
        self.set("../bdi/max_bytes", &bytes.to_string())?;
        // Without a minimum, a new device starts with a much smaller share.
        self.set("../bdi/min_bytes", &(bytes / 10 * 9).to_string())?;
        self.set("../bdi/strict_limit", "1")
    }

    /// Returns how many requests the card accepts at once. sysfs does not show this for a loop
    /// device.
    pub const fn depth(&self) -> usize {
        if self.is_deep { DEEP } else { DEPTH - PLUGS }
    }

    pub fn device(&self) -> String {
        format!("/dev/loop{}", self.number)
    }

    pub fn set(&self, name: &str, value: &str) -> Result<(), Box<dyn Error>> {
        assert!(self.plugs.is_none(), "changing {name} would block while the plugs are inserted");
        let file = format!("/sys/block/loop{}/queue/{name}", self.number);
        Ok(fs::write(&file, value).map_err(|error| format!("{file}: {error}"))?)
    }

    /// Inserts the plugs, so that the card gets one request at a time. Does nothing for a deep
    /// queue.
    pub fn plug(&mut self) -> Result<(), Box<dyn Error>> {
        if self.is_deep {
            return Ok(());
        }
        // The plugs use the idle class, because mq-deadline serves no class while a higher one has
        // a request outstanding.
        let mut holder = Command::new("ionice");
        holder.args(["-c", "idle"]).arg(std::env::current_exe()?);
        holder.args(["plug", &self.device(), text(&self.control)]).stdin(Stdio::piped());
        self.plugs = Some(holder.spawn()?);
        let are_in =
            || send_command(&self.control, "plugs").is_ok_and(|n| n.trim() == PLUGS.to_string());
        if !sys::wait_while(Duration::from_secs(60), || !are_in()) {
            return Err(format!(
                "{}: cannot limit the queue depth, because the plugs did not reach the card",
                self.device()
            )
            .into());
        }
        Ok(())
    }

    pub fn unplug(&mut self) {
        if let Some(mut holder) = self.plugs.take() {
            // `wait` closes the holder's stdin, which makes it exit.
            drop(holder.wait());
        }
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        self.unplug();
        drop(run("losetup", &["--detach", &self.device()]));
        // The kernel releases a loop device shortly after the detach returns.
        sys::wait_while(Duration::from_secs(5), || sys::remove_loop_device(self.number).is_err());
    }
}

/// `bench-sd plug DEVICE SOCKET`: holds the plugs until its stdin is closed.
///
/// A process cannot exit while it has reads outstanding, so they do not belong to the benchmark's
/// own process, which may be killed.
pub fn hold_plugs(arguments: &[String]) -> Result<(), Box<dyn Error>> {
    let [device, control] = arguments else {
        return Err("plug: expected DEVICE SOCKET".into());
    };
    let device = File::options().read(true).custom_flags(libc::O_DIRECT).open(device)?;
    let held = sys::begin_reads(&device, PLUG, PLUGS)
        .and_then(|()| io::copy(&mut io::stdin(), &mut io::sink()));
    send_command(Path::new(control), "unplug")?;
    Ok(held.map(drop)?)
}
