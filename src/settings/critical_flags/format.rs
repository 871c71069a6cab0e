//! The binary format of the replicated record of critical flags.
//!
//! ```text
//! record  = version u8 (1), count u16, entry*          integers little-endian
//! entry   = flag u8, length u32, body                   flags ascending
//! body    = since u64 (seconds since 1970), name text, value
//! text    = length u32, UTF-8
//! value   = 1, u8 (0 or 1)                              switch
//!         | 2, text                                     word
//!         | 3, count u8, (family u8, address, prefix u8)*   networks
//!         | 4, count u8, (family u8, address)*          addresses
//!         | 5, count u16, text*                         set, ascending
//! ```
//!
//! Each value has exactly one encoding. An entry with an unknown flag number is kept as bytes: its
//! length determines where the next one begins. The record as a whole is protected by the store
//! that holds it.
//!
//! The values that a flag had before an operator changed it are in a separate entry, whose number
//! is the flag's plus 128:
//!
//! ```text
//! former  = until u64 (seconds since 1970), count u8 (not 0), value*
//! ```

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::config::Cidr;

use super::compare::{ClusterFlags, PreviousValues, RecordedFlag};
use super::flag::Flag;
use super::value::FlagValue;
use k3s_server_base::types::unix_seconds;

const VERSION: u8 = 1;
const SWITCH: u8 = 1;
const TEXT: u8 = 2;
const NETWORKS: u8 = 3;
const ADDRESSES: u8 = 4;
const SET: u8 = 5;
/// The offset added to a flag's number for the entry with its previous values.
const PREVIOUS_OFFSET: u8 = 128;
const FAMILY_V4: u8 = 4;
const FAMILY_V6: u8 = 6;

/// The reason why bytes cannot be decoded as a record.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FlagsDecodeError {
    /// The record was written by a newer release.
    #[error(
        "the record of critical flags has an unknown version: found {found}, expected {VERSION}"
    )]
    Version {
        /// The version in the record's first byte.
        found: u8,
    },
    /// The bytes are not a valid output of [`ClusterFlags::encode`].
    #[error("the record of critical flags is damaged: {what}")]
    Damaged {
        /// A description of the invalid part.
        what: &'static str,
    },
}

const fn damaged(what: &'static str) -> FlagsDecodeError {
    FlagsDecodeError::Damaged { what }
}

impl ClusterFlags {
    /// Encodes the record.
    pub fn encode(&self) -> Vec<u8> {
        let known =
            self.entries.iter().map(|(flag, recorded)| (flag.number(), encode_body(recorded)));
        let previous = self
            .previous
            .iter()
            .map(|(flag, previous)| (PREVIOUS_OFFSET + flag.number(), encode_previous(previous)));
        let unknown = self.unknown.iter().map(|(number, body)| (*number, body.clone()));
        let mut entries: Vec<(u8, Vec<u8>)> = known.chain(previous).chain(unknown).collect();
        entries.sort_by_key(|(number, _)| *number);
        let mut bytes = vec![VERSION];
        bytes.extend(u16::try_from(entries.len()).unwrap_or(u16::MAX).to_le_bytes());
        for (number, body) in entries {
            bytes.push(number);
            put_bytes(&mut bytes, &body);
        }
        bytes
    }

    /// Decodes a record.
    pub fn decode(bytes: &[u8]) -> Result<Self, FlagsDecodeError> {
        let mut rest = RemainingBytes(bytes);
        let version = rest.byte()?;
        if version != VERSION {
            return Err(FlagsDecodeError::Version { found: version });
        }
        let count = rest.count()?;
        let mut flags = Self::default();
        let mut previous = None;
        for _ in 0..count {
            let number = rest.byte()?;
            if previous.is_some_and(|previous| number <= previous) {
                return Err(damaged("flags are not in order"));
            }
            previous = Some(number);
            let body = rest.bytes()?;
            if let Some(flag) = Flag::of_number(number) {
                flags.entries.insert(flag, decode_body(body)?);
            } else if let Some(flag) = number.checked_sub(PREVIOUS_OFFSET).and_then(Flag::of_number)
            {
                flags.previous.insert(flag, decode_previous(body)?);
            } else {
                flags.unknown.insert(number, body.to_vec());
            }
        }
        rest.end()?;
        Ok(flags)
    }
}

fn encode_body(recorded: &RecordedFlag) -> Vec<u8> {
    let mut bytes = unix_seconds(recorded.since).to_le_bytes().to_vec();
    put_bytes(&mut bytes, recorded.set_by.as_bytes());
    put_value(&mut bytes, &recorded.value);
    bytes
}

fn encode_previous(previous: &PreviousValues) -> Vec<u8> {
    let mut bytes = unix_seconds(previous.until).to_le_bytes().to_vec();
    bytes.push(small_count(previous.values.len()));
    previous.values.iter().for_each(|value| put_value(&mut bytes, value));
    bytes
}

fn put_value(bytes: &mut Vec<u8>, value: &FlagValue) {
    match value {
        FlagValue::Switch(on) => bytes.extend([SWITCH, u8::from(*on)]),
        FlagValue::Text(text) => {
            bytes.push(TEXT);
            put_bytes(bytes, text.as_bytes());
        }
        FlagValue::Networks(networks) => {
            bytes.extend([NETWORKS, small_count(networks.len())]);
            for network in networks {
                put_address(bytes, network.address());
                bytes.push(network.prefix());
            }
        }
        FlagValue::Addresses(addresses) => {
            bytes.extend([ADDRESSES, small_count(addresses.len())]);
            for address in addresses {
                put_address(bytes, *address);
            }
        }
        FlagValue::Set(words) => {
            bytes.push(SET);
            bytes.extend(u16::try_from(words.len()).unwrap_or(u16::MAX).to_le_bytes());
            for word in words {
                put_bytes(bytes, word.as_bytes());
            }
        }
    }
}

fn decode_body(bytes: &[u8]) -> Result<RecordedFlag, FlagsDecodeError> {
    let mut rest = RemainingBytes(bytes);
    let since = rest.time()?;
    let set_by = rest.text()?;
    let value = rest.value()?;
    rest.end()?;
    Ok(RecordedFlag { value, since, set_by })
}

fn decode_previous(bytes: &[u8]) -> Result<PreviousValues, FlagsDecodeError> {
    let mut rest = RemainingBytes(bytes);
    let until = rest.time()?;
    let count = rest.byte()?;
    if count == 0 {
        return Err(damaged("former values"));
    }
    let values: Result<_, _> = (0..count).map(|_| rest.value()).collect();
    rest.end()?;
    Ok(PreviousValues { until, values: values? })
}

/// Converts the length of a list of networks or addresses, which is always small: validation allows
/// two networks.
fn small_count(count: usize) -> u8 {
    assert!(count <= usize::from(u8::MAX), "{count} networks or addresses");
    u8::try_from(count).unwrap_or(u8::MAX)
}

fn put_bytes(bytes: &mut Vec<u8>, part: &[u8]) {
    assert!(part.len() <= usize::from(u16::MAX) << 8, "a flag of {} bytes", part.len());
    bytes.extend(u32::try_from(part.len()).unwrap_or(u32::MAX).to_le_bytes());
    bytes.extend_from_slice(part);
}

fn put_address(bytes: &mut Vec<u8>, address: IpAddr) {
    match address {
        IpAddr::V4(address) => {
            bytes.push(FAMILY_V4);
            bytes.extend(address.octets());
        }
        IpAddr::V6(address) => {
            bytes.push(FAMILY_V6);
            bytes.extend(address.octets());
        }
    }
}

/// The bytes that remain to be decoded.
struct RemainingBytes<'a>(&'a [u8]);

impl<'a> RemainingBytes<'a> {
    fn take(&mut self, count: usize) -> Result<&'a [u8], FlagsDecodeError> {
        let (part, rest) = self.0.split_at_checked(count).ok_or(damaged("it ends too early"))?;
        self.0 = rest;
        Ok(part)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], FlagsDecodeError> {
        self.take(N)?.try_into().map_err(|_| damaged("it ends too early"))
    }

    fn byte(&mut self) -> Result<u8, FlagsDecodeError> {
        let [byte] = self.array()?;
        Ok(byte)
    }

    fn count(&mut self) -> Result<u16, FlagsDecodeError> {
        Ok(u16::from_le_bytes(self.array()?))
    }

    fn bytes(&mut self) -> Result<&'a [u8], FlagsDecodeError> {
        let length = u32::from_le_bytes(self.array()?);
        self.take(usize::try_from(length).map_err(|_| damaged("length"))?)
    }

    fn text(&mut self) -> Result<String, FlagsDecodeError> {
        String::from_utf8(self.bytes()?.to_vec()).map_err(|_| damaged("text is not UTF-8"))
    }

    fn address(&mut self) -> Result<IpAddr, FlagsDecodeError> {
        match self.byte()? {
            FAMILY_V4 => Ok(IpAddr::V4(Ipv4Addr::from(self.array::<4>()?))),
            FAMILY_V6 => Ok(IpAddr::V6(Ipv6Addr::from(self.array::<16>()?))),
            _ => Err(damaged("address family")),
        }
    }

    fn network(&mut self) -> Result<Cidr, FlagsDecodeError> {
        let address = self.address()?;
        Cidr::new(address, self.byte()?).ok_or(damaged("network"))
    }

    fn time(&mut self) -> Result<SystemTime, FlagsDecodeError> {
        let seconds = u64::from_le_bytes(self.array()?);
        UNIX_EPOCH.checked_add(Duration::from_secs(seconds)).ok_or(damaged("time"))
    }

    fn value(&mut self) -> Result<FlagValue, FlagsDecodeError> {
        Ok(match self.byte()? {
            SWITCH => match self.byte()? {
                0 => FlagValue::Switch(false),
                1 => FlagValue::Switch(true),
                _ => return Err(damaged("switch")),
            },
            TEXT => FlagValue::Text(self.text()?),
            NETWORKS => {
                let count = self.byte()?;
                let networks: Result<_, _> = (0..count).map(|_| self.network()).collect();
                FlagValue::Networks(networks?)
            }
            ADDRESSES => {
                let count = self.byte()?;
                let addresses: Result<_, _> = (0..count).map(|_| self.address()).collect();
                FlagValue::Addresses(addresses?)
            }
            SET => {
                let count = self.count()?;
                let mut words = BTreeSet::new();
                for _ in 0..count {
                    let word = self.text()?;
                    if words.last().is_some_and(|last| word <= *last) {
                        return Err(damaged("set is not in order"));
                    }
                    words.insert(word);
                }
                FlagValue::Set(words)
            }
            _ => return Err(damaged("kind of value")),
        })
    }

    fn end(&self) -> Result<(), FlagsDecodeError> {
        if self.0.is_empty() { Ok(()) } else { Err(damaged("it has trailing bytes")) }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::flags;
    use super::*;

    fn record(text: &str) -> ClusterFlags {
        flags(text).found(UNIX_EPOCH + Duration::new(1_700_000_000, 999), "pi-1").0
    }

    const DUAL: &str = "cluster-cidr: 10.42.0.0/16,fd00:42::/56\nservice-cidr: 10.43.0.0/16,fd00:43::/112\n\
        disable: traefik,servicelb\nsystem-default-registry: registry.example\n";

    #[test]
    fn what_was_written_is_read_back() {
        for text in ["", DUAL] {
            let record = record(text);
            assert_eq!(ClusterFlags::decode(&record.encode()), Ok(record));
        }
        assert_eq!(
            ClusterFlags::decode(&ClusterFlags::default().encode()),
            Ok(ClusterFlags::default())
        );
    }

    #[test]
    fn bytes_on_disk_do_not_change() {
        let mut flags = ClusterFlags::default();
        let at = UNIX_EPOCH + Duration::from_secs(0x0102_0304);
        flags.set(
            Flag::ClusterCidr,
            FlagValue::Networks(vec![Cidr::parse("10.42.0.0/16").unwrap()]),
            at,
            "a",
        );
        flags.set(Flag::ClusterDns, FlagValue::Addresses(vec!["::1".parse().unwrap()]), at, "");
        flags.set(Flag::ClusterDomain, FlagValue::Text("c.l".to_owned()), at, "");
        flags.set(Flag::Disable, FlagValue::Set(["x".to_owned()].into()), at, "");
        flags.set(Flag::SecretsEncryption, FlagValue::Switch(true), at, "");
        let hex: String = flags.encode().iter().map(|byte| format!("{byte:02x}")).collect();

        assert_eq!(
            hex,
            concat!(
                "01",
                "0500",
                "01",
                "15000000",
                "0403020100000000",
                "01000000",
                "61",
                "03",
                "01",
                "04",
                "0a2a0000",
                "10",
                "03",
                "1f000000",
                "0403020100000000",
                "00000000",
                "04",
                "01",
                "06",
                "00000000000000000000000000000001",
                "04",
                "14000000",
                "0403020100000000",
                "00000000",
                "02",
                "03000000",
                "632e6c",
                "05",
                "14000000",
                "0403020100000000",
                "00000000",
                "05",
                "0100",
                "01000000",
                "78",
                "0f",
                "0e000000",
                "0403020100000000",
                "00000000",
                "01",
                "01",
            )
        );
    }

    #[test]
    fn former_values_are_an_entry_of_their_own() {
        let at = UNIX_EPOCH + Duration::from_secs(0x0102_0304);
        let mut flags = ClusterFlags::default();
        flags.change(Flag::SecretsEncryption, FlagValue::Switch(true), at, "a");
        let hex: String = flags.encode().iter().map(|byte| format!("{byte:02x}")).collect();
        let now = concat!("0f", "0f000000", "0403020100000000", "01000000", "61", "01", "01");
        let before = concat!("8f", "0b000000", "0403020100000000", "01", "01", "00");
        assert_eq!(hex, format!("010200{now}{before}"));
        assert_eq!(ClusterFlags::decode(&flags.encode()), Ok(flags));
    }

    #[test]
    fn flags_of_a_later_version_survive_a_rewrite() {
        let mut later = record("");
        later.unknown.insert(200, vec![1, 2, 3]);
        let mut read = ClusterFlags::decode(&later.encode()).unwrap();

        assert_eq!(read.unknown_count(), 1);
        read.set(Flag::Disable, FlagValue::Set(BTreeSet::new()), UNIX_EPOCH, "pi-2");
        assert_eq!(ClusterFlags::decode(&read.encode()).unwrap().unknown, later.unknown);
    }

    #[test]
    fn every_truncation_and_every_changed_byte_is_harmless() {
        let mut record = record(DUAL);
        record.change(Flag::Disable, FlagValue::Set(BTreeSet::new()), UNIX_EPOCH, "pi-2");
        let bytes = record.encode();
        for end in 0..bytes.len() {
            assert!(ClusterFlags::decode(&bytes[..end]).is_err(), "cut at {end}");
        }
        for at in 0..bytes.len() {
            for change in 1..=u8::MAX {
                let mut changed = bytes.clone();
                changed[at] ^= change;
                // A changed byte may fall inside a name and yield a different valid record. It
                // never yields this record, and every valid record has only one encoding.
                if let Ok(read) = ClusterFlags::decode(&changed) {
                    assert_ne!(read, record, "byte {at}");
                    assert_eq!(read.encode(), changed, "byte {at}");
                }
            }
        }
    }

    #[test]
    fn other_versions_are_named() {
        assert_eq!(ClusterFlags::decode(&[9, 0, 0]), Err(FlagsDecodeError::Version { found: 9 }));
        assert_eq!(
            FlagsDecodeError::Version { found: 9 }.to_string(),
            "the record of critical flags has an unknown version: found 9, expected 1"
        );
    }

    #[test]
    fn clocks_before_1970_do_not_break_the_record() {
        let early = UNIX_EPOCH - Duration::from_secs(5);

        assert_eq!(super::super::compare::whole_seconds(early), UNIX_EPOCH);
    }
}
