//! Reads a backup in place on a running server, which may be another board.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::thread;

use bytes::Bytes;
use k3s_server_base::env::DiskFile;
use k3s_server_base::proto::node::admin_client::AdminClient;
use k3s_server_base::proto::node::backups_request::Operation;
use k3s_server_base::proto::node::{BackupFile, ReadBackup};
use k3s_server_cluster::client::{ClientTarget, block_on};
use tokio::sync::mpsc;
use tonic::transport::Channel;

use super::peers::request;
use super::requests::READ_BYTES;
use crate::etcd_file::blocks::{BlockFile, BlockSource};

/// The reader's end of the thread that holds the connection.
struct ServedFile {
    offsets: mpsc::UnboundedSender<u64>,
    pieces: std::sync::mpsc::Receiver<io::Result<Bytes>>,
}

impl BlockSource for ServedFile {
    fn fill(&mut self, block: &mut [u8], offset: u64) -> io::Result<()> {
        let mut filled = 0;
        while filled < block.len() {
            self.offsets.send(offset + filled as u64).map_err(io::Error::other)?;
            let piece = self.pieces.recv().map_err(io::Error::other)??;
            if piece.is_empty() {
                return Err(ErrorKind::UnexpectedEof.into());
            }

            let count = piece.len().min(block.len() - filled);
            block[filled..filled + count].copy_from_slice(&piece[..count]);
            filled += count;
        }
        Ok(())
    }
}

/// Opens a backup that a server has listed, as a file whose reads block.
///
/// The connection has a thread of its own, because the server closes one that misses its pings
/// while the reader does other work.
pub fn open(server: ClientTarget, file: &BackupFile) -> io::Result<Arc<dyn DiskFile>> {
    let (offsets, mut requested) = mpsc::unbounded_channel();
    let (replies, pieces) = std::sync::mpsc::channel();
    let name = file.name.clone();
    let serve = async move {
        let channel = server.open().await;
        while let Some(offset) = requested.recv().await {
            let piece = match &channel {
                Ok(channel) => read_piece(channel, &name, offset).await,
                Err(error) => Err(io::Error::other(error.to_string())),
            };
            if replies.send(piece).is_err() {
                return;
            }
        }
    };

    thread::Builder::new().name("backup".to_owned()).spawn(move || block_on(serve))?;
    Ok(BlockFile::open(ServedFile { offsets, pieces }, file.bytes, READ_BYTES))
}

async fn read_piece(channel: &Channel, name: &str, offset: u64) -> io::Result<Bytes> {
    let read = request(Operation::Read(ReadBackup { name: name.to_owned(), offset }));
    match AdminClient::new(channel.clone()).backups(read).await {
        Ok(reply) => Ok(reply.into_inner().piece),
        Err(status) => Err(io::Error::other(status.message().to_owned())),
    }
}
