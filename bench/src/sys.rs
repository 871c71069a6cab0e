//! Wrappers for the system calls that the standard library lacks. This is the only `unsafe` code in
//! the package.
#![allow(unsafe_code, reason = "each unsafe block is a system call with a safety comment")]

use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::{Duration, Instant};

/// Sleeps until `due`, to within microseconds.
pub fn sleep_until(due: Instant) {
    loop {
        let left = due.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return;
        }
        std::thread::sleep(left);
    }
}

/// Reduces this thread's timer slack, so that its sleeps end on time.
pub fn exact_sleeps() {
    // SAFETY: the call takes only integers.
    unsafe { libc::prctl(libc::PR_SET_TIMERSLACK, 1, 0, 0, 0) };
}

/// Marks this process as serving a block device, so that the kernel does not make it wait for its
/// own write-back when memory is short.
pub fn serves_a_block_device() {
    const PR_SET_IO_FLUSHER: i32 = 57;
    // SAFETY: the call takes only integers.
    unsafe { libc::prctl(PR_SET_IO_FLUSHER, 1, 0, 0, 0) };
}

/// Sets the CPU priority, if that is allowed. The emulated card must not slow down when the machine
/// is busy.
pub fn set_nice(value: i32) {
    // SAFETY: the call takes only integers; 0 means this process.
    unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, value) };
}

/// Deallocates a range of a file, so that it reads as zeros.
pub fn punch_hole(file: &std::fs::File, offset: u64, length: u64) -> io::Result<()> {
    let mode = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
    // SAFETY: the descriptor is open for as long as `file` is borrowed.
    match unsafe { libc::fallocate(file.as_raw_fd(), mode, offset as i64, length as i64) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Syncs the file system that holds `path`.
pub fn sync_file_system(path: &Path) -> io::Result<()> {
    let dir = std::fs::File::open(path)?;
    // SAFETY: the descriptor is open for as long as `dir` lives.
    match unsafe { libc::syncfs(dir.as_raw_fd()) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Drops a range of a file from the page cache. A length of 0 extends to the end.
pub fn forget_pages(file: &std::fs::File, offset: u64, length: u64) {
    let (file, advice) = (file.as_raw_fd(), libc::POSIX_FADV_DONTNEED);
    // SAFETY: the call takes only integers, and the descriptor is open while `file` is borrowed.
    unsafe { libc::posix_fadvise(file, offset as i64, length as i64, advice) };
}

/// Creates `/dev/loopNUMBER`. Fails if it exists.
pub fn add_loop_device(number: u32) -> io::Result<()> {
    control_loop_device(0x4C80, number)
}

/// Removes a loop device. Fails while it is in use.
pub fn remove_loop_device(number: u32) -> io::Result<()> {
    control_loop_device(0x4C81, number)
}

fn control_loop_device(request: libc::Ioctl, number: u32) -> io::Result<()> {
    let control = std::fs::File::open("/dev/loop-control")?;
    // SAFETY: the call takes only integers, and the descriptor is open while `control` lives.
    match unsafe { libc::ioctl(control.as_raw_fd(), request, libc::c_ulong::from(number)) } {
        0.. => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Submits `count` asynchronous reads of the same range of a file opened with `O_DIRECT`, and never
/// collects them. Threads that waited for the reads would count towards the machine's load.
pub fn begin_reads(file: &std::fs::File, (at, length): (u64, u32), count: usize) -> io::Result<()> {
    #[repr(align(4096))]
    struct Page([u8; 4096]);
    let page = &mut Box::leak(Box::new(Page([0; 4096]))).0[..length as usize];
    let mut context: libc::c_ulong = 0;
    // SAFETY: a zeroed `iocb` is a valid read request. The kernel copies it, and writes only to
    // `context` and to `page`, which is never freed or read.
    let have_begun = unsafe {
        let mut request: libc::iocb = std::mem::zeroed();
        request.aio_fildes = file.as_raw_fd() as u32;
        request.aio_buf = page.as_mut_ptr() as u64;
        request.aio_nbytes = length.into();
        request.aio_offset = at as i64;
        let requests = [&raw const request];
        libc::syscall(libc::SYS_io_setup, count, &raw mut context) == 0
            && (0..count)
                .all(|_| libc::syscall(libc::SYS_io_submit, context, 1_i64, requests.as_ptr()) == 1)
    };
    if have_begun { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Sends a signal to a child process.
pub fn signal(pid: u32, signal: i32) {
    // SAFETY: the call takes only integers.
    unsafe { libc::kill(pid as i32, signal) };
}

/// The signals with which servers are stopped.
pub use libc::{SIGKILL, SIGTERM};

/// Waits while `condition` holds, for at most `limit`. Returns whether it stopped holding.
pub fn wait_while(limit: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let end = Instant::now() + limit;
    while condition() {
        if Instant::now() > end {
            return false;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    true
}

/// Returns the clock ticks per second, the unit of /proc/PID/stat.
pub fn ticks_per_second() -> f64 {
    // SAFETY: the call takes only integers.
    unsafe { libc::sysconf(libc::_SC_CLK_TCK) as f64 }
}
