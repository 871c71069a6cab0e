//! Makes, lists and removes the backups of this server.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::sync::Mutex;
use tonic::Status;
use tonic::transport::Channel;

use super::write::{self, Out, UNFINISHED};
use crate::backup::retention;
use crate::backup::source::Source;
use k3s_server_api::etcd::Backups;
use k3s_server_base::announce;
use k3s_server_base::env::{BoxFuture, Env, Open};
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::layout::BACKUPS;
use k3s_server_base::metrics::backups::{self, Newest};
use k3s_server_base::proto::node::admin_client::AdminClient;
use k3s_server_base::proto::node::backups_request::Operation;
use k3s_server_base::proto::node::{
    BackupFile, BackupsReply, BackupsRequest, DeleteBackups, Nothing, PruneBackups, ReadBackup,
    SaveBackup,
};
use k3s_server_base::types::NodeId;
use k3s_server_cluster::client::Connection;
use k3s_server_cluster::raft::{Member, Node};
use k3s_server_settings::config::{self, Config, S3Texts, is_file_name};

/// What the names of backups that somebody asked for begin with, as in K3s.
pub(super) const ON_DEMAND: &str = "on-demand";

/// What another server reads of a backup at once; gRPC's clients take messages of 4 MiB.
const READ_BYTES: u64 = 1 << 20;

/// A server that has not said by then what it has counts as not answering.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(4);

/// See the module documentation. Cheap to clone.
#[derive(Clone)]
pub struct BackupService(Arc<Inner>);

struct Inner {
    env: Env,
    source: Source,
    /// This server's name.
    server: String,
    default_dir: PathBuf,
    options: config::Backups,
    /// To the other servers.
    connection: Connection,
    /// One backup at a time.
    busy: Arc<Mutex<()>>,
}

/// What a backup is called.
enum Named<'a> {
    /// This, and server and time.
    Prefix(&'a str),
    /// Just this.
    File(&'a str),
}

/// What a server has.
pub struct Inventory {
    pub server: NodeId,
    pub files: Vec<BackupFile>,
}

pub fn seconds(time: SystemTime) -> i64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_secs()).unwrap_or(i64::MAX)
}

fn default_dir(config: &Config) -> PathBuf {
    config.db_dir.join(BACKUPS)
}

/// Where a server with this configuration has its backups.
pub fn directory(config: &Config) -> PathBuf {
    config.backups.dir.clone().unwrap_or_else(|| default_dir(config))
}

impl BackupService {
    /// For the node that `source` reads.
    pub fn new(config: &Config, env: &Env, source: Source) -> Self {
        Self(Arc::new(Inner {
            env: env.clone(),
            source,
            server: config.node_name.clone(),
            default_dir: default_dir(config),
            options: config.backups.clone(),
            connection: Connection::of(config),
            busy: Arc::default(),
        }))
    }

    /// The running node.
    pub fn node(&self) -> &Node {
        self.0.source.node()
    }

    /// What backups are made from.
    pub fn source(&self) -> &Source {
        &self.0.source
    }

    /// This server's name.
    pub(super) fn server(&self) -> &str {
        &self.0.server
    }

    /// The names of all servers.
    pub(super) fn servers(&self) -> BTreeSet<String> {
        let status = self.node().status();
        let names = status.members.iter().map(|member| member.name.clone());
        names.chain([self.0.server.clone()]).collect()
    }

    pub(super) fn options(&self) -> &config::Backups {
        &self.0.options
    }

    /// The directory that counts: one that was asked for, else the configured one, else ours.
    pub(super) fn directory<'a>(&'a self, asked: &'a str) -> &'a Path {
        let Inner { options, default_dir, .. } = &*self.0;
        let configured = options.dir.as_deref().unwrap_or(default_dir);
        if asked.is_empty() { configured } else { Path::new(asked) }
    }

    /// Makes the scheduled backup.
    pub(super) async fn save_scheduled(&self) -> io::Result<BackupFile> {
        let (directory, options) = (self.directory("").to_owned(), self.options());
        self.save(&directory, Named::Prefix(&options.name), options.compress).await
    }

    /// Makes a backup that somebody asks for on D-Bus: under this very name, or one with the time.
    pub async fn save_as(&self, name: &str) -> Result<PathBuf, String> {
        let directory = self.directory("").to_owned();
        let named = if name.is_empty() { Named::Prefix(ON_DEMAND) } else { Named::File(name) };
        let saved = self.save(&directory, named, self.options().compress).await;
        saved.map(|file| directory.join(file.name)).map_err(|error| error.to_string())
    }

    /// Makes a backup, to the end, even if the caller goes away; but not if the server stops.
    async fn save(
        &self,
        directory: &Path,
        named: Named<'_>,
        compress: bool,
    ) -> io::Result<BackupFile> {
        let busy = Arc::clone(&self.0.busy).try_lock_owned().map_err(|_| {
            let text = "another backup is being made; try again when it is done";
            io::Error::new(io::ErrorKind::ResourceBusy, text)
        })?;
        let (name, made) = self.free_name(directory, &named, compress)?;
        let (service, path) = (self.clone(), directory.join(&name));
        let handle = tokio::runtime::Handle::current();
        let work = tokio::task::spawn_blocking(move || {
            handle.block_on(async move {
                let _busy = busy;
                let saved = service.source().unless_stopping(service.write(&path, compress)).await;
                service.tell(&path, &saved);
                saved
            })
        });
        let bytes = work.await.map_err(io::Error::other)??;
        Ok(self.file(directory, name, bytes, made))
    }

    /// The file's name, and the time in it: two backups of one second have two names.
    fn free_name(
        &self,
        directory: &Path,
        named: &Named<'_>,
        compress: bool,
    ) -> io::Result<(String, SystemTime)> {
        let mut made = self.0.env.clock.wall();
        let (Named::Prefix(wanted) | Named::File(wanted)) = named;
        if !is_file_name(wanted) {
            let text = format!(
                "{wanted:?} is no name for a backup: expected letters, digits, `.`, `-` and `_`, not beginning with `.` or `-`"
            );
            return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
        }
        loop {
            let name = match named {
                Named::File(name) if compress => format!("{name}{}", retention::ZIP),
                Named::File(name) => (*name).to_owned(),
                Named::Prefix(prefix) => retention::name(prefix, &self.0.server, made, compress),
            };
            let is_final = matches!(named, Named::File(_));
            if is_final || !self.0.env.disk.exists(&directory.join(&name))? {
                return Ok((name, made));
            }
            made += Duration::from_secs(1);
        }
    }

    async fn write(&self, path: &Path, compress: bool) -> io::Result<u64> {
        let Inner { env, source, default_dir, .. } = &*self.0;
        if path.starts_with(default_dir) {
            env.disk.create_dir_all(default_dir)?;
        }
        let inner = path.file_stem().and_then(|name| name.to_str()).filter(|_| compress);
        let written = write::write(env, source.node(), source.stream()?, path, inner).await;
        // Which file it is about is half of the message.
        written
            .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
    }

    fn tell(&self, path: &Path, saved: &io::Result<u64>) {
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        match saved {
            Ok(bytes) => {
                announce!(
                    EventId::BackupWritten,
                    { fields::PATH } = %path.display(),
                    { fields::BYTES } = bytes,
                    "wrote a backup of {bytes} bytes to {}",
                    path.display()
                );
                let newest = Newest {
                    name: name.to_owned(),
                    made: self.0.env.clock.wall(),
                    bytes: *bytes,
                    servers: vec![self.0.server.clone()],
                };
                backups::note(|seen| {
                    seen.made += 1;
                    seen.trouble = None;
                    seen.newest = Some(newest);
                });
            }
            Err(error) => {
                announce!(
                    EventId::BackupFailed,
                    { fields::PATH } = %path.display(),
                    { fields::REASON } = %error,
                    "no backup was made: {error}"
                );
                backups::note(|seen| {
                    seen.failed += 1;
                    seen.trouble = Some(error.to_string());
                });
            }
        }
    }

    fn file(&self, directory: &Path, name: String, bytes: u64, made: SystemTime) -> BackupFile {
        let location = format!("file://{}", directory.join(&name).display());
        let server = self.0.server.clone();
        BackupFile { name, server, location, bytes, made: seconds(made), ..BackupFile::default() }
    }

    /// What is in a directory, by time. One that is not there has nothing.
    pub(super) fn list(&self, directory: &Path) -> io::Result<Vec<BackupFile>> {
        let disk = &*self.0.env.disk;
        if !disk.exists(directory)? {
            return Ok(Vec::new());
        }
        let mut files = Vec::new();
        for path in disk.list(directory)? {
            let Some(name) = path.file_name().and_then(|name| name.to_str()) else { continue };
            let Some(changed) = disk.changed(&directory.join(name))? else { continue };
            if name.starts_with('.') || name.ends_with(UNFINISHED) {
                continue;
            }
            let bytes = disk.open(&directory.join(name), Open::Read)?.len()?;
            let made = retention::made(name).unwrap_or(changed);
            files.push(self.file(directory, name.to_owned(), bytes, made));
        }
        files.sort_by(|a, b| (a.made, &a.name).cmp(&(b.made, &b.name)));
        Ok(files)
    }

    /// What this server has where it puts its backups.
    pub(super) fn own(&self) -> io::Result<Inventory> {
        let files = self.list(self.directory(""))?;
        Ok(Inventory { server: self.node().status().node, files })
    }

    /// What the other servers have, as far as they answer.
    pub(super) async fn others(&self) -> Vec<Inventory> {
        let status = self.node().status();
        let others = status.members.iter().filter(|member| member.id != status.node);
        join_all(others.map(|member| self.ask(member))).await.into_iter().flatten().collect()
    }

    async fn ask(&self, member: &Member) -> Option<Inventory> {
        let ask = async {
            let channel = self.0.connection.to(&member.client_urls).open().await.ok()?;
            let list = Some(Operation::List(Nothing {}));
            let request = BackupsRequest { operation: list, ..BackupsRequest::default() };
            // A server of an older release has none.
            let reply = AdminClient::new(channel).backups(request).await.ok()?;
            Some(Inventory { server: member.id, files: reply.into_inner().files })
        };
        tokio::time::timeout(ANSWER_TIMEOUT, ask).await.ok().flatten()
    }

    /// Copies a backup of another server.
    pub(super) async fn fetch(&self, from: NodeId, file: &BackupFile) -> io::Result<()> {
        let gone = || io::Error::new(io::ErrorKind::NotFound, "the server that has it has left");
        let urls = self.node().status().member(from).ok_or_else(gone)?.client_urls.clone();
        let channel = self.0.connection.to(&urls).open().await.map_err(io::Error::other)?;
        let (service, file) = (self.clone(), file.clone());
        let handle = tokio::runtime::Handle::current();
        let work = tokio::task::spawn_blocking(move || {
            handle.block_on(service.source().unless_stopping(service.fill_from(channel, &file)))
        });
        work.await.map_err(io::Error::other)?
    }

    async fn fill_from(&self, channel: Channel, file: &BackupFile) -> io::Result<()> {
        let (env, directory) = (&self.0.env, self.directory(""));
        if directory == self.0.default_dir {
            env.disk.create_dir_all(directory)?;
        }
        let path = directory.join(&file.name);
        let fill = async |out: &mut Out<'_>| {
            let (mut server, mut offset) = (AdminClient::new(channel), 0);
            loop {
                let read = ReadBackup { name: file.name.clone(), offset };
                let operation = Some(Operation::Read(read));
                let request = BackupsRequest { operation, ..BackupsRequest::default() };
                let reply = server.backups(request).await.map_err(io::Error::other)?;
                let piece = reply.into_inner().piece;
                if piece.is_empty() {
                    break;
                }
                out.put(&piece).await?;
                offset += piece.len() as u64;
            }
            if offset == file.bytes { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
        };
        write::into_file(env, self.node(), &path, file.bytes, fill).await.map(drop)
    }

    /// For another server that copies a backup.
    fn read(&self, request: &ReadBackup) -> io::Result<Bytes> {
        if !is_file_name(request.name.trim_end_matches(retention::ZIP)) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "that is no name of a backup"));
        }
        let file = self.0.env.disk.open(&self.directory("").join(&request.name), Open::Read)?;
        let left = file.len()?.saturating_sub(request.offset).min(READ_BYTES);
        let mut piece = vec![0; usize::try_from(left).unwrap_or(0)];
        file.read_at(&mut piece, request.offset)?;
        Ok(piece.into())
    }

    /// Removes files; those that are not there are left out of the answer.
    pub(super) fn remove(&self, directory: &Path, names: &[String]) -> io::Result<Vec<BackupFile>> {
        let disk = &*self.0.env.disk;
        let mut files = self.list(directory)?;
        files.retain(|file| names.contains(&file.name));
        for file in &files {
            disk.remove(&directory.join(&file.name))?;
        }
        if !files.is_empty() {
            disk.sync_dir(directory)?;
        }
        Ok(files)
    }

    /// Removes files of the usual directory, those of them that are there.
    pub(super) fn remove_own(&self, names: &[&str]) -> io::Result<()> {
        if names.is_empty() {
            return Ok(());
        }
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        self.remove(self.directory(""), &names).map(drop)
    }

    fn prune(&self, directory: &Path, request: &PruneBackups) -> io::Result<Vec<BackupFile>> {
        let retention = request.retention.map(|count| usize::try_from(count).unwrap_or(usize::MAX));
        let retention = retention.unwrap_or(self.options().retention);
        let files = self.list(directory)?;
        let names: Vec<&str> = files.iter().map(|file| file.name.as_str()).collect();
        let prefix = if request.name.is_empty() { ON_DEMAND } else { &request.name };
        let surplus = retention::surplus(&names, prefix, &self.servers(), retention);
        self.remove(directory, &surplus.into_iter().map(str::to_owned).collect::<Vec<_>>())
    }

    async fn operate(&self, request: BackupsRequest) -> io::Result<BackupsReply> {
        let directory = self.directory(&request.dir);
        if !directory.is_absolute() {
            let text = format!("{}: expected a path that begins with /", directory.display());
            return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
        }
        let operation = request.operation.clone();
        let mut files = match request.operation {
            Some(Operation::Read(request)) => {
                return Ok(BackupsReply { piece: self.read(&request)?, ..BackupsReply::default() });
            }
            Some(Operation::Save(SaveBackup { name, compress, .. })) => {
                let prefix = if name.is_empty() { ON_DEMAND } else { &name };
                let compress = compress.unwrap_or(self.options().compress);
                vec![self.save(directory, Named::Prefix(prefix), compress).await?]
            }
            Some(Operation::List(Nothing {})) => self.list(directory)?,
            Some(Operation::Delete(DeleteBackups { names })) => self.remove(directory, &names)?,
            Some(Operation::Prune(request)) => self.prune(directory, &request)?,
            None => {
                return Err(io::Error::new(
                    io::ErrorKind::Unsupported,
                    "this release does not know what it is asked to do with its backups",
                ));
            }
        };
        let is_meant = request.with_s3 || matches!(operation, Some(Operation::Save(_)));
        let Some(operation) = operation.filter(|_| is_meant) else {
            return Ok(BackupsReply { files, ..BackupsReply::default() });
        };
        let here: Vec<PathBuf> = files.iter().map(|file| directory.join(&file.name)).collect();
        let outside = self.outside(operation, &S3Texts::new(&request.s3), &here).await;
        let trouble = match outside {
            Ok(there) => {
                files.extend(there);
                String::new()
            }
            Err(error) => format!("S3: {error}"),
        };
        Ok(BackupsReply { files, trouble, ..BackupsReply::default() })
    }
}

impl Backups for BackupService {
    fn carry_out(&self, request: BackupsRequest) -> BoxFuture<'_, Result<BackupsReply, Status>> {
        Box::pin(async move {
            let done = self.operate(request).await;
            done.map_err(|error| Status::failed_precondition(error.to_string()))
        })
    }
}
