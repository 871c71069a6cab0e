//! Reads and changes Kubernetes' objects in the datastore, for which no K3s has to run.
#![allow(missing_docs, reason = "x")]

pub mod secret;

use prost::encoding::{self, DecodeContext, WireType};

use super::token::store::StoreError;
use k3s_server_base::proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use k3s_server_base::proto::etcdserverpb::kv_client::KvClient;
use k3s_server_base::proto::etcdserverpb::request_op::Request;
use k3s_server_base::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_cluster::client::Connection;

/// What Kubernetes' protobuf begins with.
pub const MAGIC: &[u8] = b"k8s\0";

/// Numbers of fields: `Unknown.raw`, and an object's `metadata`.
pub const RAW: u32 = 2;
pub const METADATA: u32 = 1;

/// Objects that are read at once, and room for so many of the largest.
const PAGE: i64 = 64;
const PAGE_BYTES_MAX: usize = 128 << 20;

/// Shows `see` every object below a prefix that ends in a slash. With `local` as the server behind
/// the connection has them, which needs no quorum.
pub async fn each(
    connection: &Connection,
    prefix: &str,
    local: bool,
    see: &mut (dyn FnMut(&KeyValue) + Send),
) -> Result<(), StoreError> {
    let mut client =
        KvClient::new(connection.open().await?).max_decoding_message_size(PAGE_BYTES_MAX);
    // '0' is the character after '/'.
    let range_end = format!("{}0", prefix.trim_end_matches('/')).into();
    let key = prefix.to_owned().into();
    let mut range =
        RangeRequest { key, range_end, limit: PAGE, serializable: local, ..Default::default() };
    loop {
        let page = client.range(range.clone()).await?.into_inner();
        page.kvs.iter().for_each(&mut *see);
        match page.kvs.last() {
            Some(last) if page.more => range.key = [&last.key[..], &[0]].concat().into(),
            Some(_) | None => return Ok(()),
        }
    }
}

/// Writes an object, or deletes it, if it has not changed since it was read.
pub fn unless_changed(object: &KeyValue, value: Option<Vec<u8>>) -> TxnRequest {
    let key = object.key.clone();
    let unchanged = Compare {
        key: key.clone(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(object.mod_revision)),
        ..Compare::default()
    };
    let request = match value {
        Some(value) => {
            let (value, lease) = (value.into(), object.lease);
            Request::RequestPut(PutRequest { key, value, lease, ..PutRequest::default() })
        }
        None => Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() }),
    };
    let success = vec![RequestOp { request: Some(request) }];
    TxnRequest { compare: vec![unchanged], success, failure: Vec::new() }
}

/// A protobuf message field by field: a derived one would drop the fields that it does not know.
pub struct Message<'a>(pub Vec<Field<'a>>);

pub struct Field<'a> {
    pub number: u32,
    /// As it is stored.
    pub whole: &'a [u8],
    /// Without number and length.
    pub content: &'a [u8],
}

impl<'a> Message<'a> {
    /// The object in a stored value. `None`: it is JSON, or encrypted.
    pub fn object(value: &'a [u8]) -> Option<Self> {
        Self::split(value.strip_prefix(MAGIC)?)?.inner(RAW)
    }

    pub fn split(mut rest: &'a [u8]) -> Option<Self> {
        let mut fields = Vec::new();
        while !rest.is_empty() {
            let start = rest;
            let (number, kind) = encoding::decode_key(&mut rest).ok()?;
            let mut content = rest;
            encoding::skip_field(kind, number, &mut rest, DecodeContext::default()).ok()?;
            if kind == WireType::LengthDelimited {
                encoding::decode_varint(&mut content).ok()?;
            }
            let before_rest = |bytes: &'a [u8]| &bytes[..bytes.len() - rest.len()];
            fields.push(Field { number, whole: before_rest(start), content: before_rest(content) });
        }
        Some(Self(fields))
    }

    pub fn content(&self, number: u32) -> Option<&'a [u8]> {
        self.0.iter().find(|field| field.number == number).map(|field| field.content)
    }

    pub fn text(&self, number: u32) -> Option<&'a str> {
        str::from_utf8(self.content(number)?).ok()
    }

    pub fn inner(&self, number: u32) -> Option<Self> {
        Self::split(self.content(number)?)
    }

    /// The messages of a repeated field.
    pub fn all(&self, number: u32) -> Vec<Self> {
        let fields = self.0.iter().filter(|field| field.number == number);
        fields.filter_map(|field| Self::split(field.content)).collect()
    }

    /// The first message of a repeated field that begins with this text, as a map's entry does.
    pub fn entry(&self, number: u32, key: &str) -> Option<Self> {
        self.all(number).into_iter().find(|entry| entry.text(1) == Some(key))
    }

    /// Its bytes, with another content in one field.
    pub fn with(&self, number: u32, content: &[u8]) -> Vec<u8> {
        let one = |found: &Field<'_>| {
            if found.number == number { field(number, content) } else { found.whole.to_vec() }
        };
        self.0.iter().flat_map(one).collect()
    }

    /// Its bytes, without some fields.
    pub fn without(&self, goes: impl Fn(&Field<'a>) -> bool) -> Vec<u8> {
        self.0.iter().filter(|field| !goes(field)).flat_map(|field| field.whole).copied().collect()
    }
}

/// A field as it is stored.
pub fn field(number: u32, content: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    encoding::bytes::encode(number, &content.to_vec(), &mut bytes);
    bytes
}
