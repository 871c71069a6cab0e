//! The unprivileged end of a connection to the network unit.

use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep, timeout};

use super::election::SILENCE;
use super::protocol::{
    ArpRequest, DesiredState, LEASE, Mac, Obstacle, SOCKET, UnitAnswer, UnitRequest,
};

/// The first answer waits for a process that starts from a card.
const START_TIMEOUT: Duration = Duration::from_secs(15);

/// Between the probes of [`probe`].
const PROBE_PAUSE: Duration = Duration::from_millis(500);

/// One unit, which ends when this is dropped.
pub(super) struct Session {
    stream: BufReader<UnixStream>,
    patience: Duration,
}

impl Session {
    pub(super) async fn open(address: Ipv4Addr) -> io::Result<Self> {
        let mut stream = UnixStream::connect(SOCKET).await?;
        stream.write_all(format!("\"{address}\"\n").as_bytes()).await?;
        Ok(Self { stream: BufReader::new(stream), patience: START_TIMEOUT })
    }

    /// After an error the session is of no further use.
    pub(super) async fn ask(&mut self, order: &UnitRequest) -> io::Result<UnitAnswer> {
        // Only an address that may be held has to be renewed in time.
        let next = if order.want == DesiredState::Look { START_TIMEOUT } else { LEASE };
        let patience = std::mem::replace(&mut self.patience, next);
        let asked = async {
            self.stream.write_all((serde_json::to_string(order)? + "\n").as_bytes()).await?;
            let mut answer = String::new();
            if self.stream.read_line(&mut answer).await? == 0 {
                return Err(io::Error::other("its process has ended"));
            }
            Ok(serde_json::from_str(&answer)?)
        };
        timeout(patience, asked).await?
    }
}

/// Whether this board could hold the address, and which other device has it.
pub async fn probe(address: Ipv4Addr) -> Result<Option<Mac>, Obstacle> {
    let failed = |error: io::Error| Obstacle::Unit(error.to_string());
    let mut session = Session::open(address).await.map_err(failed)?;
    let (order, mut began) =
        (UnitRequest { want: DesiredState::Look, send: vec![ArpRequest::Probe] }, None);
    loop {
        let UnitAnswer { link, heard } = session.ask(&order).await.map_err(failed)?;
        link?;
        if !heard.claims.is_empty() || SILENCE <= began.get_or_insert_with(Instant::now).elapsed() {
            return Ok(heard.claims.first().copied());
        }
        sleep(PROBE_PAUSE).await;
    }
}
