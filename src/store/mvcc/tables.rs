//! The tables of the file, and the reads that a read and a write transaction have in common.

use bytes::Bytes;
use redb::{ReadableTable, TableDefinition};

use super::StoreError;
use super::format::{self, HEAD_KEY, Head, MEMBERSHIP_KEY, Table};
use super::view::{RevKey, Slice};
use k3s_server_base::types::{LeaseId, NodeId};

pub(super) const REV: TableDefinition<'static, RevKey, Slice> = TableDefinition::new("rev");
pub(super) const CUR: TableDefinition<'static, Slice, Slice> = TableDefinition::new("cur");
pub(super) const LEASE: TableDefinition<'static, Slice, Slice> = TableDefinition::new("lease");
pub(super) const LEASE_KEY: TableDefinition<'static, Slice, Slice> =
    TableDefinition::new("lease_key");
pub(super) const META: TableDefinition<'static, Slice, Slice> = TableDefinition::new("meta");

pub(super) fn membership(
    meta: &impl ReadableTable<Slice, Slice>,
) -> Result<Option<Bytes>, StoreError> {
    let Some(bytes) = meta.get(MEMBERSHIP_KEY)? else {
        return Ok(None);
    };
    let blob = format::decode_plain(Table::Meta, MEMBERSHIP_KEY, bytes.value())?;
    Ok(Some(Bytes::copy_from_slice(blob)))
}

pub(super) fn record(
    meta: &impl ReadableTable<Slice, Slice>,
    name: &str,
) -> Result<Option<Bytes>, StoreError> {
    let key = format::record_key(name);
    let Some(bytes) = meta.get(key.as_slice())? else {
        return Ok(None);
    };
    let blob = format::decode_plain(Table::Meta, &key, bytes.value())?;
    Ok(Some(Bytes::copy_from_slice(blob)))
}

pub(super) fn read_head(meta: &impl ReadableTable<Slice, Slice>) -> Result<Head, StoreError> {
    match meta.get(HEAD_KEY)? {
        Some(bytes) => Head::decode(bytes.value()),
        None => Err(StoreError::damaged(Table::Meta.name(), "the `head` record is missing")),
    }
}

/// Returns the keys that are attached to a lease.
pub(super) fn lease_keys(
    table: &impl ReadableTable<Slice, Slice>,
    id: LeaseId,
) -> Result<Vec<Bytes>, StoreError> {
    let prefix = format::lease_key(id.get());
    let mut keys = Vec::new();
    for item in table.range(prefix.as_slice()..)? {
        let (key, bytes) = item?;
        let Some(attached) = key.value().strip_prefix(&prefix) else {
            break;
        };
        format::decode_plain(Table::LeaseKey, key.value(), bytes.value())?;
        keys.push(Bytes::copy_from_slice(attached));
    }
    Ok(keys)
}

/// Returns the active alarms, each as the member and etcd's alarm type.
pub(super) fn alarms(
    meta: &impl ReadableTable<Slice, Slice>,
) -> Result<Vec<(NodeId, i32)>, StoreError> {
    let (start, end) = format::alarm_bounds();
    let mut alarms = Vec::new();
    for item in meta.range(start.as_slice()..end.as_slice())? {
        let (key, bytes) = item?;
        format::decode_plain(Table::Meta, key.value(), bytes.value())?;
        match format::alarm_from_key(key.value()) {
            Some(alarm) => alarms.push(alarm),
            None => {
                return Err(StoreError::damaged(
                    Table::Meta.name(),
                    "the key of an alarm has a wrong length",
                ));
            }
        }
    }
    Ok(alarms)
}
