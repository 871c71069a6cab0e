//! The files that root hands to one server: keeps them, serves them, and fetches them on the
//! other boards.
//!
//! # Invariants
//!
//! - Only root writes to the directory, and a file gets its name there when it is whole, durable
//!   and has the checksum that was signed.
//! - Nothing is fetched before the signature has been verified, and no more than was signed.

use std::fs::{self, File, Permissions};
use std::io::{self, Read as _};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use sha2::{Digest as _, Sha256};
use tokio::sync::Mutex;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use k3s_server_base::env::{DiskFile, Env, Open};
use k3s_server_base::proto::node::upgrade_files_client::UpgradeFilesClient;
use k3s_server_base::proto::node::upgrade_files_server::{UpgradeFiles, UpgradeFilesServer};
use k3s_server_base::proto::node::{ReadUpgradeFile, UpgradeFilePiece};
use k3s_server_cluster::peers::{join, names};
use k3s_server_settings::config::ServerUrl;

use crate::rollout::upgrade::{Signed, Statement, is_file_name};
use k3s_server_k3s::install::release::Checksum;

/// Not below the data directory, which belongs to the daemon's user.
const HOME: &str = "/var/lib/k3s-server-upgrade";
const FILES: &str = "/var/lib/k3s-server-upgrade/files";

const PIECE_BYTES: usize = 256 << 10;

/// More would only fill the cards.
const FILE_BYTES_MAX: u64 = 1 << 30;

/// Attempts in a row that bring no byte. The server that has the file may be starting.
const ATTEMPTS: u32 = 10;
const ATTEMPT_PAUSE: Duration = Duration::from_secs(3);
const PIECE_TIMEOUT: Duration = Duration::from_secs(20);

/// Makes the directories, so that the daemon can read in them whatever root's umask is.
pub(super) fn prepare(env: &Env) -> io::Result<()> {
    for directory in [HOME, FILES].map(Path::new) {
        env.disk.create_dir_all(directory)?;
        fs::set_permissions(directory, Permissions::from_mode(0o755))?;
        env.disk.sync_dir(&directory.join(".."))?;
    }
    Ok(())
}

fn path_of(signed: &Signed) -> PathBuf {
    Path::new(FILES).join(signed.file_name())
}

/// Deletes the files of earlier upgrades, and what a power cut has left of a copy.
pub(super) fn keep_only(files: &[Signed]) -> io::Result<()> {
    let wanted: Vec<PathBuf> = files.iter().map(path_of).collect();
    for entry in fs::read_dir(FILES).into_iter().flatten() {
        let path = entry?.path();
        if !wanted.contains(&path) {
            fs::remove_file(&path)?;
        }
    }
    Ok(())
}

/// A file on its way into the directory. It is deleted unless it is kept.
pub struct IncomingFile {
    path: PathBuf,
    file: Option<Arc<dyn DiskFile>>,
    hash: Sha256,
    length: u64,
}

impl IncomingFile {
    fn begin(env: &Env) -> io::Result<Self> {
        prepare(env)?;
        // apt takes a file for a package by this ending only.
        let path = Path::new(FILES).join(format!("new-{:016x}.deb", env.entropy.next_u64()));
        let file = Some(env.disk.open(&path, Open::Create)?);
        let incoming = Self { path, file, hash: Sha256::new(), length: 0 };
        fs::set_permissions(&incoming.path, Permissions::from_mode(0o755))?;
        Ok(incoming)
    }

    /// Copies a file of this board. What is examined and signed is the copy, which only root can
    /// change.
    pub async fn copy(env: &Env, source: &Path) -> io::Result<Self> {
        let (source, mut incoming) = (File::open(source)?, Self::begin(env)?);
        loop {
            let mut piece = Vec::new();
            if (&source).take(PIECE_BYTES as u64).read_to_end(&mut piece)? == 0 {
                incoming.close().await?;
                return Ok(incoming);
            }
            incoming.push(&piece).await?;
        }
    }

    async fn push(&mut self, piece: &[u8]) -> io::Result<()> {
        let file = self.file.as_ref().filter(|_| self.length < FILE_BYTES_MAX);
        let file = file.ok_or_else(|| io::Error::other("it has more than 1 GiB"))?;
        file.write_at(piece, self.length)?;
        // In pieces, or the datastore's log would wait behind the whole file.
        file.write_out().await?;
        self.hash.update(piece);
        self.length += piece.len() as u64;
        Ok(())
    }

    /// A file that is open for writing cannot be executed.
    async fn close(&mut self) -> io::Result<()> {
        match self.file.take() {
            Some(file) => file.sync().await,
            None => Ok(()),
        }
    }

    /// Where it is until it is kept.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Its SHA-256.
    pub fn checksum(&self) -> Checksum {
        self.hash.clone().into()
    }

    /// Its length.
    pub const fn length(&self) -> u64 {
        self.length
    }

    /// Gives it the name that the boards look for.
    pub fn keep(self, env: &Env, signed: &Signed) -> io::Result<PathBuf> {
        let path = path_of(signed);
        env.disk.rename(&self.path, &path)?;
        env.disk.sync_dir(Path::new(FILES))?;
        Ok(path)
    }
}

impl Drop for IncomingFile {
    fn drop(&mut self) {
        // It is gone if it was kept, and the next upgrade deletes what stays here.
        drop(fs::remove_file(&self.path));
    }
}

/// The file on this board, fetched if it is not here. `statement` is the verified one.
pub(super) async fn obtain(
    env: &Env,
    signed: &Signed,
    statement: &Statement,
) -> io::Result<PathBuf> {
    if path_of(signed).exists() {
        return Ok(path_of(signed));
    }
    let (mut incoming, mut failures) = (IncomingFile::begin(env)?, 0);
    for url in statement.holder.iter().cycle() {
        let before = incoming.length;
        // The server ends every connection after a minute, so a slow line takes several.
        let Err(why) = read_from(url, &signed.file_name(), statement, &mut incoming).await? else {
            break;
        };
        failures = if before < incoming.length { 0 } else { failures + 1 };
        if ATTEMPTS <= failures {
            return Err(io::Error::other(format!("{url}: {why}")));
        }
        env.clock.sleep(ATTEMPT_PAUSE).await;
    }
    incoming.close().await?;
    let (found, expected) = (incoming.checksum(), &statement.checksum);
    if found != *expected {
        return Err(io::Error::other(format!("it has the SHA-256 {found}, expected {expected}")));
    }
    incoming.keep(env, signed)
}

/// Reads on to the end. The outer error is this card's; the inner one is worth another attempt.
async fn read_from(
    url: &str,
    name: &str,
    statement: &Statement,
    incoming: &mut IncomingFile,
) -> io::Result<Result<(), String>> {
    let mut server = match connect(url).await {
        Ok(channel) => UpgradeFilesClient::new(channel),
        Err(error) => return Ok(Err(error.to_string())),
    };
    while incoming.length < statement.length {
        let request = ReadUpgradeFile { name: name.to_owned(), offset: incoming.length };
        let piece = match tokio::time::timeout(PIECE_TIMEOUT, server.read(request)).await {
            Ok(Ok(reply)) => reply.into_inner().piece,
            Ok(Err(refusal)) => return Ok(Err(refusal.message().to_owned())),
            Err(_elapsed) => return Ok(Err("no answer".to_owned())),
        };
        if piece.is_empty() {
            break;
        }
        incoming.push(&piece).await?;
    }
    Ok(Ok(()))
}

/// Whichever server answers will do: the checksum decides.
async fn connect(url: &str) -> io::Result<Channel> {
    let url = ServerUrl::parse(url).map_err(|wrong| io::Error::other(wrong.what))?;
    let mut failure = io::Error::other("the name has no address");
    for address in names::addresses(url.host(), url.join_port()).await? {
        match join::connect(address).await {
            Ok(connection) => return Ok(connection.channel),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// The daemon's part: gives pieces of a file to a caller that knows its name.
#[derive(Debug, Default)]
pub struct FileServer {
    /// Callers have proved nothing, so together they get one thread.
    reading: Arc<Mutex<()>>,
}

impl FileServer {
    /// As a gRPC service.
    pub fn service() -> UpgradeFilesServer<Self> {
        UpgradeFilesServer::new(Self::default())
    }
}

#[tonic::async_trait]
impl UpgradeFiles for FileServer {
    async fn read(
        &self,
        request: Request<ReadUpgradeFile>,
    ) -> Result<Response<UpgradeFilePiece>, Status> {
        let ReadUpgradeFile { name, offset } = request.into_inner();
        let missing = || Status::not_found("the server has no such file");
        if !is_file_name(&name) {
            return Err(missing());
        }
        let turn = Arc::clone(&self.reading).lock_owned().await;
        let read = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            let (file, mut piece) =
                (File::open(Path::new(FILES).join(name))?, vec![0; PIECE_BYTES]);
            let length = file.read_at(&mut piece, offset)?;
            piece.truncate(length);
            io::Result::Ok(piece)
        });
        let piece = read.await.ok().and_then(Result::ok).ok_or_else(missing)?;
        Ok(Response::new(UpgradeFilePiece { piece: piece.into() }))
    }
}
