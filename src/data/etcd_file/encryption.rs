//! Encrypts and decrypts a backup in the format of [age](https://age-encryption.org), with the
//! token's password as the passphrase.
//!
//! # Invariants
//!
//! - No decrypted byte is returned before its chunk has been authenticated.
//! - Neither the cost of encrypting nor the limit for decrypting depends on the machine's speed, as
//!   the library's defaults do.

use std::io::{self, BufReader, ErrorKind, Read as _, Seek as _, SeekFrom, Write};
use std::iter;
use std::sync::Arc;

use age::stream::{StreamReader, StreamWriter};
use age::{DecryptError, Decryptor, Encryptor, scrypt};
use k3s_server_base::env::DiskFile;
use k3s_server_cluster::token::Password;

use super::blocks::{BlockFile, BlockSource};
use super::range_reader::RangeReader;

/// The bytes at the start of an encrypted file.
pub(super) const MAGIC: &[u8] = b"age-encryption.org/";

/// The suffix of an encrypted file.
pub(crate) const SUFFIX: &str = ".age";

/// The work factor of scrypt. It takes 8 MiB, which `MEMORY_BUDGETED` includes.
const WORK_FACTOR: u8 = 13;

/// The highest work factor that is accepted. It is that of the program `age`, and takes 256 MiB.
const WORK_FACTOR_MAX: u8 = 18;

/// The size of the chunks that age authenticates.
const CHUNK_BYTES: u64 = 64 << 10;

/// A writer that encrypts. Its output is complete only after `finish`.
pub(crate) type EncryptingWriter<W> = StreamWriter<W>;

/// Starts an encrypted file in `output`.
pub(crate) fn encrypt<W: Write>(password: &Password, output: W) -> io::Result<EncryptingWriter<W>> {
    let mut recipient = scrypt::Recipient::new(password.text().into());
    recipient.set_work_factor(WORK_FACTOR);
    let encryptor = Encryptor::with_recipients(iter::once(&recipient as &dyn age::Recipient));
    encryptor.map_err(io::Error::other)?.wrap_output(output)
}

/// Returns the decrypted content of `encrypted`, or `None` if no password fits its header. A
/// damaged header can have the same result.
pub(super) fn decrypt(
    encrypted: &RangeReader,
    passwords: &[Password],
) -> io::Result<Option<Arc<dyn DiskFile>>> {
    for password in passwords {
        let mut identity = scrypt::Identity::new(password.text().into());
        identity.set_max_work_factor(WORK_FACTOR_MAX);
        let decryptor = Decryptor::new_buffered(BufReader::new(encrypted.clone()));
        let identities = iter::once(&identity as &dyn age::Identity);

        match decryptor.and_then(|decryptor| decryptor.decrypt(identities)) {
            Ok(mut reader) => {
                let length = reader.seek(SeekFrom::End(0))?;
                return Ok(Some(BlockFile::open(reader, length, CHUNK_BYTES)));
            }
            Err(DecryptError::DecryptionFailed) => {}
            Err(DecryptError::Io(error)) => return Err(error),
            Err(_) => {
                let text = "the header of its encryption is invalid";
                return Err(io::Error::new(ErrorKind::InvalidData, text));
            }
        }
    }
    Ok(None)
}

impl BlockSource for StreamReader<BufReader<RangeReader>> {
    fn fill(&mut self, block: &mut [u8], offset: u64) -> io::Result<()> {
        self.seek(SeekFrom::Start(offset))?;
        self.read_exact(block)
    }
}
