//! The unprivileged end of a connection to the address unit.

use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep, timeout};

use super::election::SILENCE;
use super::protocol::{
    AddressObstacle, ArpRequest, DesiredState, LEASE, MacAddress, SOCKET, UnitRequest, UnitResponse,
};

/// The timeout for the first response, which has to wait for the unit's process to load from the
/// card.
const START_TIMEOUT: Duration = Duration::from_secs(15);

/// The interval between the ARP probes of [`probe`].
const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// A connection to one instance of the unit, which exits when this is dropped.
pub(super) struct UnitSession {
    stream: BufReader<UnixStream>,
    time_limit: Duration,
}

impl UnitSession {
    pub(super) async fn open(address: Ipv4Addr) -> io::Result<Self> {
        let mut stream = UnixStream::connect(SOCKET).await?;
        stream.write_all(format!("\"{address}\"\n").as_bytes()).await?;
        Ok(Self { stream: BufReader::new(stream), time_limit: START_TIMEOUT })
    }

    /// Sends a request and waits for the response. After an error, the session is unusable.
    pub(super) async fn send_request(&mut self, request: &UnitRequest) -> io::Result<UnitResponse> {
        // The short timeout is needed only if the address may be held and must be renewed in time.
        let next = if request.want == DesiredState::Unchanged { START_TIMEOUT } else { LEASE };
        let time_limit = std::mem::replace(&mut self.time_limit, next);
        let call = async {
            self.stream.write_all((serde_json::to_string(request)? + "\n").as_bytes()).await?;
            let mut response = String::new();
            if self.stream.read_line(&mut response).await? == 0 {
                return Err(io::Error::other("the unit's process has exited"));
            }
            Ok(serde_json::from_str(&response)?)
        };
        timeout(time_limit, call).await?
    }
}

/// Checks that this host could hold `address`, and returns the MAC address of another device that
/// is using it, if any.
pub async fn probe(address: Ipv4Addr) -> Result<Option<MacAddress>, AddressObstacle> {
    let failed = |error: io::Error| AddressObstacle::Unit(error.to_string());
    let mut session = UnitSession::open(address).await.map_err(failed)?;
    let request = UnitRequest { want: DesiredState::Unchanged, send: vec![ArpRequest::Probe] };
    let mut first_response = None;

    loop {
        let UnitResponse { link, observed } =
            session.send_request(&request).await.map_err(failed)?;
        link?;

        let waited = first_response.get_or_insert_with(Instant::now).elapsed();
        if !observed.claims.is_empty() || waited >= SILENCE {
            return Ok(observed.claims.first().copied());
        }
        sleep(PROBE_INTERVAL).await;
    }
}
