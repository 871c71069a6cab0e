//! A loopback subnet for each test, so that all servers can listen on the standard ports.

use std::net::{Ipv4Addr, TcpListener};
use std::sync::atomic::{AtomicU32, Ordering};

/// The subnets are 127.10.0 to 127.249.255. Lower ones are left to fixed addresses and real etcds.
const FIRST: u32 = 10 << 8;
const COUNT: u32 = 240 << 8;

/// A loopback subnet with the addresses 127.x.y.*. One process never gets the same subnet twice.
#[derive(Clone, Copy, Debug)]
pub struct Subnet {
    high: u8,
    low: u8,
}

impl Subnet {
    pub fn new() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        // The multiplication spreads processes with neighbouring ids over the range.
        let start = std::process::id().wrapping_mul(7_919) % COUNT;
        loop {
            let step = NEXT.fetch_add(1, Ordering::Relaxed);
            assert!(step < COUNT, "no loopback addresses left");
            let [.., high, low] = (FIRST + (start + step) % COUNT).to_be_bytes();
            let subnet = Self { high, low };
            if !subnet.is_used_by_another_run() {
                return subnet;
            }
        }
    }

    pub const fn address(self, number: u8) -> Ipv4Addr {
        Ipv4Addr::new(127, self.high, self.low, number)
    }

    fn is_used_by_another_run(self) -> bool {
        let is_taken = |number| match TcpListener::bind((self.address(number), 2381)) {
            Err(error) => error.kind() == std::io::ErrorKind::AddrInUse,
            Ok(_) => false,
        };
        (1..=3).any(is_taken)
    }
}
