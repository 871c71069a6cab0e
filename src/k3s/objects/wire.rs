//! Edits protobuf messages field by field, because a derived message type would drop unknown
//! fields.

use std::borrow::Cow;

use prost::encoding::{self, DecodeContext, WireType};

use super::compression::decompressed;

/// The first bytes of a stored object.
const MAGIC: &[u8] = b"k8s\0";

/// The fields of the envelope that hold the object's type, and the object.
const TYPE: u32 = 1;
const RAW: u32 = 2;

/// The numbers of the fields that every object has.
pub(super) const METADATA: u32 = 1;
pub(super) const SPEC: u32 = 2;
pub(super) const STATUS: u32 = 3;

/// The number of entries in the largest object that is decoded, and the deepest level in `schema`.
const ENTRIES_MAX: usize = 150_000;
const ENTRY_DEPTH_MAX: usize = 10;

/// A message as a list of field numbers, each with the encoded field.
pub(super) struct EncodedFields(Vec<(u32, Vec<u8>)>);

/// Consumes the next field, and returns its number, its whole encoding and its content.
fn next<'a>(rest: &mut &'a [u8]) -> Option<(u32, &'a [u8], &'a [u8])> {
    let whole = *rest;
    let (number, kind) = encoding::decode_key(rest).ok()?;
    let mut content = *rest;
    encoding::skip_field(kind, number, rest, DecodeContext::default()).ok()?;
    if kind == WireType::LengthDelimited {
        encoding::decode_varint(&mut content).ok()?;
    }
    Some((number, &whole[..whole.len() - rest.len()], &content[..content.len() - rest.len()]))
}

fn content(mut field: &[u8]) -> &[u8] {
    next(&mut field).map_or(&[], |(_, _, content)| content)
}

/// Returns the object inside a stored value, or `None` if the value is JSON or encrypted.
pub(super) fn object(value: &[u8]) -> Option<Cow<'_, [u8]>> {
    match decompressed(value)? {
        Cow::Borrowed(value) => raw(value).map(Cow::from),
        Cow::Owned(value) => raw(&value).map(|object| object.to_vec().into()),
    }
}

/// Returns whether a message has so many entries that it would take tens of megabytes once it is
/// decoded. An empty entry has two bytes in the message, and about a hundred in memory.
pub(super) fn has_too_many_entries(message: &[u8]) -> bool {
    message.len() > 2 * ENTRIES_MAX && count_entries(message, ENTRY_DEPTH_MAX) > ENTRIES_MAX
}

/// Counts the fields that have a length, at any level. Without a schema, a text may pass for a
/// message, but each of its fields then takes at least eleven bytes.
fn count_entries(mut message: &[u8], depth: usize) -> usize {
    let mut count = 0;
    while let Some((_, mut whole, content)) = next(&mut message) {
        if matches!(encoding::decode_key(&mut whole), Ok((_, WireType::LengthDelimited))) {
            count += 1;
            if depth > 0 {
                count += count_entries(content, depth - 1);
            }
        }
    }
    count
}

fn raw(value: &[u8]) -> Option<&[u8]> {
    field(value.strip_prefix(MAGIC)?, &[RAW])
}

/// Returns the `TypeMeta` and the object in an uncompressed value, or `None` if it is not protobuf.
pub(super) fn envelope(value: &[u8]) -> Option<(&[u8], &[u8])> {
    Some((field(value.strip_prefix(MAGIC)?, &[TYPE])?, raw(value)?))
}

/// Returns the content of the first field at a path of field numbers.
pub(super) fn field<'a>(mut message: &'a [u8], path: &[u32]) -> Option<&'a [u8]> {
    for &number in path {
        message = fields(message, number).next()?;
    }
    Some(message)
}

/// Returns the contents of all fields with this number.
pub(super) fn fields(mut message: &[u8], number: u32) -> impl Iterator<Item = &[u8]> {
    let all = std::iter::from_fn(move || next(&mut message));
    all.filter(move |field| field.0 == number).map(|field| field.2)
}

/// Returns the stored value with its object edited, or `None` if it cannot be decoded or does not
/// change.
pub(super) fn edited(value: &[u8], edit: impl Fn(&mut EncodedFields)) -> Option<Vec<u8>> {
    let value = &*decompressed(value)?;
    let mut envelope = EncodedFields::split(value.strip_prefix(MAGIC)?)?;
    envelope.each(RAW, edit);
    Some([MAGIC, &envelope.joined()].concat()).filter(|new| new != value)
}

impl EncodedFields {
    fn split(mut rest: &[u8]) -> Option<Self> {
        let mut fields = Vec::new();
        while !rest.is_empty() {
            fields.push(next(&mut rest).map(|(number, whole, _)| (number, whole.to_vec()))?);
        }
        Some(Self(fields))
    }

    fn joined(&self) -> Vec<u8> {
        self.0.iter().flat_map(|(_, whole)| whole).copied().collect()
    }

    /// Decodes the fields as a message of the schema.
    pub(super) fn read<T: prost::Message + Default>(&self) -> T {
        T::decode(&self.joined()[..]).unwrap_or_default()
    }

    /// Edits every nested message with this field number.
    pub(super) fn each(&mut self, number: u32, edit: impl Fn(&mut Self)) {
        for (_, whole) in self.0.iter_mut().filter(|field| field.0 == number) {
            let Some(mut inner) = Self::split(content(whole)) else { continue };
            edit(&mut inner);
            whole.clear();
            encoding::bytes::encode(number, &inner.joined(), whole);
        }
    }

    /// Removes the fields with this number whose content satisfies `is_removed`.
    pub(super) fn remove(&mut self, number: u32, is_removed: impl Fn(&[u8]) -> bool) {
        self.0.retain(|(found, whole)| *found != number || !is_removed(content(whole)));
    }

    /// Adds a string or message field in the order that the API server uses, because it detects a
    /// no-op update by comparing bytes.
    pub(super) fn add(&mut self, number: u32, content: impl Into<Vec<u8>>) {
        encoding::bytes::encode(number, &content.into(), self.insert(number));
    }

    /// Replaces all fields with this number by one string or message field.
    pub(super) fn set(&mut self, number: u32, content: impl Into<Vec<u8>>) {
        self.remove(number, |_| true);
        self.add(number, content);
    }

    pub(super) fn set_number(&mut self, number: u32, value: i64) {
        self.remove(number, |_| true);
        encoding::int64::encode(number, &value, self.insert(number));
    }

    fn insert(&mut self, number: u32) -> &mut Vec<u8> {
        let at = self.0.partition_point(|field| field.0 <= number);
        self.0.insert(at, (number, Vec::new()));
        &mut self.0[at].1
    }
}
