//! Stores the upgrade files that root uploads to one server, serves them, and downloads them on the
//! other nodes.
//!
//! # Invariants
//!
//! - Only root writes to the directory. A file gets its final name only when it is complete,
//!   durable and matches the signed checksum.
//! - Nothing is downloaded before the signature has been verified, and no more than the signed
//!   length.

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

use k3s_server_base::env::pieces::{PIECE_BYTES, PieceWriter};
use k3s_server_base::env::{Env, threads};
use k3s_server_base::proto::node::upgrade_files_client::UpgradeFilesClient;
use k3s_server_base::proto::node::upgrade_files_server::{UpgradeFiles, UpgradeFilesServer};
use k3s_server_base::proto::node::{ReadUpgradeFile, UpgradeFilePiece};
use k3s_server_cluster::peers::{join, names};
use k3s_server_settings::config::ServerUrl;

use crate::rollout::record::upgrade::{FileStatement, SignedStatement, is_file_name};
use k3s_server_k3s::release::Checksum;

/// The directory for upgrades. It is outside the data directory, which the unprivileged daemon
/// owns.
const HOME: &str = k3s_server_base::state_dir::UPGRADE;
const FILES: &str = "/var/lib/k3s-server-upgrade/files";

/// The maximum file size, which keeps an upload from filling the cards.
const FILE_BYTES_MAX: u64 = 1 << 30;

/// The number of consecutive download attempts without progress before giving up. The server that
/// has the file may be restarting.
const ATTEMPTS: u32 = 10;
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
const PIECE_TIMEOUT: Duration = Duration::from_secs(20);

/// Creates the directories, with permissions that let the daemon read them regardless of root's
/// umask.
pub(super) fn prepare(env: &Env) -> io::Result<()> {
    for directory in [HOME, FILES].map(Path::new) {
        env.disk.create_dir_all(directory)?;
        fs::set_permissions(directory, Permissions::from_mode(0o755))?;
        env.disk.sync_dir(&directory.join(".."))?;
    }
    Ok(())
}

fn path_of(signed: &SignedStatement) -> PathBuf {
    Path::new(FILES).join(signed.file_name())
}

/// Deletes everything except `files`: files of earlier upgrades, and partial copies left by a power
/// cut.
pub(super) fn keep_only(files: &[SignedStatement]) -> io::Result<()> {
    let wanted: Vec<PathBuf> = files.iter().map(path_of).collect();
    for entry in fs::read_dir(FILES).into_iter().flatten() {
        let path = entry?.path();
        if !wanted.contains(&path) {
            fs::remove_file(&path)?;
        }
    }
    Ok(())
}

/// A temporary file in the upgrade directory. It is deleted on drop unless [`Self::keep`] is
/// called.
pub struct IncomingFile {
    path: PathBuf,
    file: Option<PieceWriter>,
    hash: Sha256,
    length: u64,
}

impl IncomingFile {
    fn begin(env: &Env) -> io::Result<Self> {
        prepare(env)?;
        // apt recognizes a package file only by this extension.
        let path = Path::new(FILES).join(format!("new-{:016x}.deb", env.entropy.next_u64()));
        let file = Some(PieceWriter::create(&*env.disk, &path)?);
        let incoming = Self { path, file, hash: Sha256::new(), length: 0 };
        fs::set_permissions(&incoming.path, Permissions::from_mode(0o755))?;
        Ok(incoming)
    }

    /// Copies a local file into the directory. The copy is what gets inspected and signed, because
    /// only root can modify it.
    pub async fn copy(env: &Env, source: &Path) -> io::Result<Self> {
        let source = File::open(source)?;
        let mut incoming = Self::begin(env)?;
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
        let file = self.file.as_mut().filter(|_| self.length < FILE_BYTES_MAX);
        let file = file.ok_or_else(|| io::Error::other("the file is larger than 1 GiB"))?;
        file.append(piece).await?;
        self.hash.update(piece);
        self.length += piece.len() as u64;
        Ok(())
    }

    /// Syncs and closes the file. A file cannot be executed while it is open for writing.
    async fn close(&mut self) -> io::Result<()> {
        match self.file.take() {
            Some(file) => file.finish().await,
            None => Ok(()),
        }
    }

    /// Returns the temporary path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the SHA-256 of the content.
    pub fn checksum(&self) -> Checksum {
        self.hash.clone().into()
    }

    pub const fn length(&self) -> u64 {
        self.length
    }

    /// Renames the file to the final name under which the other nodes request it.
    pub fn keep(self, env: &Env, signed: &SignedStatement) -> io::Result<PathBuf> {
        let path = path_of(signed);
        env.disk.rename(&self.path, &path)?;
        env.disk.sync_dir(Path::new(FILES))?;
        Ok(path)
    }
}

impl Drop for IncomingFile {
    fn drop(&mut self) {
        // Ignore errors: a kept file has been renamed, and the next upgrade deletes any leftovers.
        drop(fs::remove_file(&self.path));
    }
}

/// Returns the local path of the file, downloading it first if necessary. `statement` must have
/// been verified.
pub(super) async fn obtain(
    env: &Env,
    signed: &SignedStatement,
    statement: &FileStatement,
) -> io::Result<PathBuf> {
    if path_of(signed).exists() {
        return Ok(path_of(signed));
    }

    let mut incoming = IncomingFile::begin(env)?;
    let mut failures = 0;
    for url in statement.holder.iter().cycle() {
        let before = incoming.length;
        // The server closes every connection after a minute, so a slow download needs several.
        let Err(why) = read_from(url, &signed.file_name(), statement, &mut incoming).await? else {
            break;
        };
        failures = if before < incoming.length { 0 } else { failures + 1 };
        if ATTEMPTS <= failures {
            return Err(io::Error::other(format!("{url}: {why}")));
        }
        env.clock.sleep(RETRY_INTERVAL).await;
    }
    incoming.close().await?;

    let found = incoming.checksum();
    let expected = &statement.checksum;
    if found != *expected {
        return Err(io::Error::other(format!(
            "the download has the SHA-256 {found}, expected {expected}"
        )));
    }
    incoming.keep(env, signed)
}

/// Downloads the rest of the file from `url`. The outer error is a local disk error; the inner
/// error is worth retrying.
async fn read_from(
    url: &str,
    name: &str,
    statement: &FileStatement,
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
            Err(_elapsed) => return Ok(Err("the request timed out".to_owned())),
        };
        if piece.is_empty() {
            break;
        }
        incoming.push(&piece).await?;
    }
    Ok(Ok(()))
}

/// Connects without authenticating the server, because the signed checksum protects the content.
async fn connect(url: &str) -> io::Result<Channel> {
    let url = ServerUrl::parse(url).map_err(|wrong| io::Error::other(wrong.what))?;
    let mut failure = io::Error::other("the host name resolves to no address");
    for address in names::addresses(url.host(), url.join_port()).await? {
        match join::connect(address).await {
            Ok(connection) => return Ok(connection.channel),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// The daemon's service that serves an upgrade file, in pieces, to any caller that knows its name.
#[derive(Debug, Default)]
pub struct FileServer {
    /// A lock that limits all callers to one thread in total, because they are unauthenticated.
    reading: Arc<Mutex<()>>,
}

impl FileServer {
    /// Returns the gRPC service.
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
        let guard = Arc::clone(&self.reading).lock_owned().await;
        let read = threads::for_feature(move || {
            let _guard = guard;
            let file = File::open(Path::new(FILES).join(name))?;
            let mut piece = vec![0; PIECE_BYTES];
            let length = file.read_at(&mut piece, offset)?;
            piece.truncate(length);
            io::Result::Ok(piece)
        });
        let piece = read.await.ok().and_then(Result::ok).ok_or_else(missing)?;
        Ok(Response::new(UpgradeFilePiece { piece: piece.into() }))
    }
}
