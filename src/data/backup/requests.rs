//! Handles backup requests from `etcd-snapshot` and from other servers: first in the directory,
//! then in S3.

use std::io;
use std::io::ErrorKind::{InvalidInput, ResourceBusy, StorageFull};
use std::path::Path;

use k3s_server_api::etcd::BackupManagement;
use k3s_server_base::env::BoxFuture;
use k3s_server_base::proto::node::backups_request::Operation;
use k3s_server_base::proto::node::{BackupsReply, BackupsRequest, PruneBackups, SaveBackup};
use k3s_server_settings::config::S3Texts;
use tonic::Status;

use super::bucket::{self, S3Operation};
use super::catalog::OperationResult;
use super::directory::BackupDirectory;
use super::retention::Deletable;
use super::service::{BackupJob, BackupService, BackupStage, FileNaming};
use super::{name, peers};

/// The size of one piece when another server reads a backup. gRPC clients accept messages of up to
/// 4 MiB.
pub(super) const READ_BYTES: u64 = 1 << 20;

impl BackupManagement for BackupService {
    fn execute(&self, request: BackupsRequest) -> BoxFuture<'_, Result<BackupsReply, Status>> {
        Box::pin(async move {
            let done = carry_out(self, &request).await;
            done.map_err(|error| Status::failed_precondition(error.to_string()))
        })
    }
}

fn invalid(text: String) -> io::Error {
    io::Error::new(InvalidInput, text)
}

fn series(requested: &str) -> String {
    if requested.is_empty() { name::ON_DEMAND } else { requested }.to_owned()
}

async fn carry_out(service: &BackupService, request: &BackupsRequest) -> io::Result<BackupsReply> {
    let directory = match Path::new(&request.dir) {
        _ if request.dir.is_empty() => service.directory().clone(),
        path if path.is_absolute() => service.directory().at(path),
        path => {
            return Err(invalid(format!("{}: expected an absolute path", path.display())));
        }
    };
    let s3 = S3Texts::given(&request.s3);
    if let Some(unused) = service.options().s3.under(&s3).unused(&request.s3_flags) {
        return Err(invalid(unused));
    }
    let (here, there) = match &request.operation {
        Some(Operation::Save(requested)) => {
            return save(service, request, requested, directory).await;
        }
        Some(Operation::Read(read)) => {
            let piece = service.directory().read(&read.name, read.offset, READ_BYTES)?;
            return Ok(BackupsReply { piece: piece.into(), ..BackupsReply::default() });
        }
        Some(Operation::List(_)) => {
            (directory.list().map(OperationResult::from), S3Operation::List)
        }
        Some(Operation::Delete(delete)) => {
            let names = delete.names.clone();
            (directory.delete_named(&names), S3Operation::Delete(names))
        }
        Some(Operation::Prune(PruneBackups { name, retention })) => {
            let series = series(name);
            let requested = retention.map(|count| usize::try_from(count).unwrap_or(usize::MAX));
            let here = prune(&directory, &series, requested.unwrap_or(service.options().retention));
            // `--s3-retention` takes precedence, because it is the more specific flag.
            let own = request.s3_flags.iter().find(|flag| *flag == "etcd-s3-retention");
            let own = own.and_then(|flag| request.s3.get(flag)?.parse().ok());
            (here, S3Operation::Prune { series, retention: own.or(requested) })
        }
        None => {
            let text = "this release does not support the requested backup operation";
            return Err(io::Error::new(io::ErrorKind::Unsupported, text));
        }
    };
    if !request.with_s3 {
        return Ok(reply(service, here?));
    }
    // Continue with S3 even if the directory cannot be read.
    let here = here
        .unwrap_or_else(|error| OperationResult { files: vec![], errors: vec![error.to_string()] });
    Ok(reply(service, with_s3(service, here, there, &s3).await))
}

fn prune(directory: &BackupDirectory, series: &str, count: usize) -> io::Result<OperationResult> {
    Ok(directory.delete(&Deletable::pruned(&directory.list()?, series, count)))
}

async fn save(
    service: &BackupService,
    request: &BackupsRequest,
    requested: &SaveBackup,
    directory: BackupDirectory,
) -> io::Result<BackupsReply> {
    if request.passed_on {
        service.catch_up().await?;
        service.catalog().record_serial(requested.after_serial);
    }
    let can_delegate = !request.passed_on && request.dir.is_empty();
    let can_delegate = can_delegate && !peers::fallbacks(service).is_empty();
    let job = BackupJob {
        directory: directory.clone(),
        named: FileNaming::Series(series(&requested.name)),
        compress: requested.compress.unwrap_or(service.options().compress),
        has_fallback: can_delegate || request.passed_on,
    };
    let s3 = S3Texts::given(&request.s3);
    let error = match service.make(job.clone()).await {
        // A scheduled backup is uploaded by the upload task, which retries until it succeeds.
        Ok(file) if requested.scheduled => return Ok(reply(service, vec![file].into())),
        Ok(file) => {
            let task = S3Operation::Put(directory, file.name.clone());
            let done = with_s3(service, vec![file].into(), task, &s3).await;
            if done.errors.is_empty() && request.s3_flags.is_empty() {
                service.record_failure(BackupStage::Upload, None);
            }
            return Ok(reply(service, done));
        }
        Err(error) if [InvalidInput, ResourceBusy].contains(&error.kind()) => return Err(error),
        Err(error) if can_delegate && error.kind() == StorageFull => {
            match peers::delegate_backup(service, request.clone(), &error).await {
                Ok(reply) => return Ok(reply),
                Err(error) => error,
            }
        }
        Err(error) => {
            if can_delegate {
                service.failed(&directory, &error);
            }
            error
        }
    };
    if request.passed_on || !service.options().s3.under(&s3).is_on() {
        return Err(error);
    }
    let Ok(staged) = service.stage(job).await else { return Err(error) };
    let task = S3Operation::Put(staged.directory.clone(), staged.file.name.clone());
    let failed = OperationResult { files: Vec::new(), errors: vec![error.to_string()] };
    Ok(reply(service, with_s3(service, failed, task, &s3).await))
}

async fn with_s3(
    service: &BackupService,
    mut done: OperationResult,
    task: S3Operation,
    requested: &S3Texts,
) -> OperationResult {
    let has_bucket = service.options().s3.under(requested).is_on();
    if service.is_trial() && has_bucket && !matches!(task, S3Operation::List) {
        let refusal = "S3: this cluster is a trial, which only reads the bucket; \
                       run the command on a server of the real cluster";
        done.errors.push(refusal.to_owned());
        return done;
    }

    match bucket::carry_out(service, task, requested).await {
        Ok(there) => {
            done.files.extend(there.files);
            done.errors.extend(there.errors);
        }
        Err(error) => done.errors.push(format!("S3: {error}")),
    }
    done
}

fn reply(
    service: &BackupService,
    OperationResult { files, errors }: OperationResult,
) -> BackupsReply {
    let trouble = errors.join("\n");
    let room = Some(service.space_for_a_copy());
    let retention = service.retention().into_iter().collect();
    BackupsReply { files, trouble, room, retention, ..BackupsReply::default() }
}
