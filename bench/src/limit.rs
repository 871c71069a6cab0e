//! Measures the physical limit of a card, with a program that only writes blocks and syncs them.
//!
//! The file is filled with zeros first, so that no metadata changes, and each batch consists of
//! whole 4 KiB blocks in ascending order. No durable write can be cheaper. A batch holds as many
//! writes as there are clients.

use std::error::Error;
use std::fs::File;
use std::io;
use std::net::UdpSocket;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::load::histogram;
use crate::sys;

const FILE_BYTES: u64 = 64 << 20;
/// The overhead that a log adds to a key and a value.
const ENVELOPE_BYTES: usize = 60;

/// A timeout that is longer than any stall of a card.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(15);

/// A preallocated file on a card, for measuring the card's physical limit.
pub struct Limit {
    file: File,
}

/// The throughput and the latency of the raw card.
#[derive(Clone, Copy, Debug)]
pub struct CardLimit {
    /// The number of writes per second.
    pub writes_s: f64,
    /// The median latency of a batch.
    pub p50_ms: f64,
    /// The 99th percentile of the latency of a batch.
    pub p99_ms: f64,
}

impl Limit {
    /// Creates the file in `dir`, fills it with zeros and syncs it.
    pub fn prepare(dir: &Path) -> Result<Self, Box<dyn Error>> {
        let file = File::options().write(true).create(true).truncate(true).open(dir.join("raw"))?;
        let zeros = vec![0; 1 << 20];
        for offset in (0..FILE_BYTES).step_by(zeros.len()) {
            file.write_all_at(&zeros, offset)?;
        }
        file.sync_all()?;
        Ok(Self { file })
    }

    /// Writes batches of `writes` values of `size` bytes for `length`, one every `interval`, or in
    /// a closed loop if that is zero.
    ///
    /// An idle CPU takes time to wake up, so an isolated write must be compared with an isolated
    /// write.
    pub fn measure(
        &self,
        writes: usize,
        size: usize,
        interval: Duration,
        length: Duration,
    ) -> Result<CardLimit, Box<dyn Error>> {
        sys::exact_sleeps();
        let block = vec![0xa5; (writes * (size + ENVELOPE_BYTES)).next_multiple_of(4096)];
        let mut latencies = histogram();
        let begin = Instant::now();
        let mut offset = 0;
        while begin.elapsed() < length {
            if offset + block.len() as u64 > FILE_BYTES {
                offset = 0;
            }
            sys::sleep_until(begin + interval * latencies.len() as u32);
            let sent_at = Instant::now();
            self.file.write_all_at(&block, offset)?;
            self.file.sync_data()?;
            latencies.saturating_record(sent_at.elapsed().as_micros() as u64);
            offset += block.len() as u64;
        }
        let ms = |quantile| latencies.value_at_quantile(quantile) as f64 / 1e3;
        Ok(CardLimit {
            writes_s: latencies.len() as f64 * writes as f64 / begin.elapsed().as_secs_f64(),
            p50_ms: ms(0.5),
            p99_ms: ms(0.99),
        })
    }

    /// Writes one block for all numbers that have arrived, and replies with the last of them.
    /// Returns on receiving 0.
    fn follow(&self, socket: &UdpSocket) -> io::Result<()> {
        let (block, mut number) = ([0xa5; 4096], [0; 8]);
        for offset in (0..FILE_BYTES).step_by(block.len()).cycle() {
            socket.set_nonblocking(false)?;
            socket.recv(&mut number)?;
            socket.set_nonblocking(true)?;
            while socket.recv(&mut number).is_ok() {}
            if number == [0; 8] {
                break;
            }
            self.file.write_all_at(&block, offset)?;
            self.file.sync_data()?;
            socket.send(&number)?;
        }
        Ok(())
    }
}

/// Returns the median time until a majority of the cards has a block. This is replication without a
/// protocol, TLS, a state machine or a client. Each card has a thread that a datagram on loopback
/// wakes.
pub fn majority(cards: &[Limit], length: Duration) -> io::Result<Duration> {
    let bind = || {
        let socket = UdpSocket::bind("127.0.0.1:0")?;
        socket.set_read_timeout(Some(RECEIVE_TIMEOUT)).map(|()| socket)
    };
    let leader = bind()?;
    std::thread::scope(|scope| {
        let mut followers = Vec::new();
        for card in cards {
            let socket = bind()?;
            socket.connect(leader.local_addr()?)?;
            followers.push((socket.local_addr()?, scope.spawn(move || card.follow(&socket))));
        }
        let send = |number: u64| {
            let send = |to| leader.send_to(&number.to_le_bytes(), to).map(drop);
            followers.iter().map(|(to, _)| to).try_for_each(send)
        };
        let (begin, mut latencies, mut reply) = (Instant::now(), histogram(), [0; 8]);
        while begin.elapsed() < length {
            let (sent_at, number, mut have) = (Instant::now(), latencies.len() + 1, 0);
            send(number)?;
            while have <= cards.len() / 2 {
                leader.recv(&mut reply)?;
                have += usize::from(u64::from_le_bytes(reply) == number);
            }
            latencies.saturating_record(sent_at.elapsed().as_micros() as u64);
        }
        // Repeat the stop message, because the socket of a stalled card may be full.
        while !followers.iter().all(|(_, follower)| follower.is_finished()) {
            send(0)?;
            std::thread::sleep(Duration::from_millis(10));
        }
        for (_, follower) in followers {
            follower
                .join()
                .map_err(|_| io::Error::other("the thread of a card has panicked"))??;
        }
        Ok(Duration::from_micros(latencies.value_at_quantile(0.5)))
    })
}
